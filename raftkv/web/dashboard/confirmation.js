// Every action that destroys something. It affects exactly what its question has shown, or asks again.

import { MAYBE_REPEATED } from "./api.js";
import { ask, Failure, Message, say } from "./widgets.js";
import { html } from "./vendor/preact.js";

const changed = (isSent) =>
  html`<${Message} kind="warning">It has changed since the question${isSent ? `. ${MAYBE_REPEATED}` : ", so nothing was done."} This is its present state.</${Message}>`;

const factsOf = ({ revision, ...facts }) => JSON.stringify(facts); // the revision of the store also counts other changes

/** Return the result of a removal that the user has confirmed; null if the user gives up. */
async function askAndApply({ read, apply }, { title, action, describe }) {
  let shown = await read();
  if (document.querySelector("dialog")) return null; // of a second click during that read
  for (let warning; ; ) {
    const other = warning && `${action} even if it changes again`;
    const answer = await ask(title, [warning, describe(shown)], action, { other });
    if (!answer) return null;
    const isSent = answer === "other" || factsOf(await read()) === factsOf(shown);
    const result = isSent && (await apply(answer === "other" ? null : shown));
    if (result) return result;
    const asked = shown;
    shown = await read();
    const hasSurvived = shown.create_revision <= (asked.revision ?? asked.mod_revision); // a key that the request would have deleted
    warning = changed(isSent && !hasSurvived);
  }
}

/**
 * Ask, apply a removal of `api.js`, and report the outcome, even if the user has gone to another view by then.
 *
 * @param question its `title`, the `action` on its button, and `describe`, which returns its text for the object's facts.
 *   `report` returns the text for the result, and `onChanged` is called with it after a success, or after a failure.
 */
export async function confirmed(removal, { report, onChanged, ...question }) {
  say();
  const failed = (error) => say(html`<${Failure} error=${error} />`, { stays: true });
  const result = await askAndApply(removal, question).catch(failed);
  if (result) say(report(result));
  if (result !== null) onChanged(result);
}
