// Leases, and the keys that are deleted with them.

import { linkTo } from "./address.js";
import { readLease, readLeases, revokeLease } from "./api.js";
import { duration, number, plural } from "./format.js";
import { PAGE_LENGTH, useAction, usePages, useRepeated } from "./live.js";
import { ask, Empty, Failure, Pager, say, Table, Text } from "./widgets.js";
import { html, useState } from "./vendor/preact.js";

/** The first keys of a lease, read when they are wanted. */
function LeaseKeys({ lease }) {
  const { data, error } = useRepeated(() => readLease(lease, PAGE_LENGTH), 0, [lease]);
  if (error) return html`<${Failure} error=${error} />`;
  if (!data) return html`<p class="note">Reading…</p>`;
  return html`
    <ul class="lease-keys">
      ${data.keys.map((key) => html`<li key=${key}><a href=${linkTo("keys", key)}><${Text} value=${key} /></a></li>`)}
    </ul>
    ${data.count > data.keys.length && html`<p class="note">and ${number(data.count - data.keys.length)} more</p>`}
  `;
}

function KeyCount({ lease, count }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <details onToggle=${(event) => setOpen(event.target.open)}>
      <summary>${plural(count, "key")}</summary>
      ${isOpen && html`<${LeaseKeys} lease=${lease} />`}
    </details>
  `;
}

export function Leases() {
  const pages = usePages(readLeases, {}, 2);
  const { run, error } = useAction();
  const revoke = async ({ lease, count }) => {
    const text = `${count ? `${plural(count, "key")} will be deleted. ` : ""}A lock that uses the lease is released.`;
    if (!(await ask(`Revoke lease ${lease}?`, text, "Revoke"))) return;
    const { deleted } = await revokeLease(lease);
    say(`Lease ${lease} was revoked, and ${plural(deleted, "key")} deleted.`);
    pages.reload();
  };
  const columns = [
    ["Lease", ({ lease }) => lease],
    ["Keys", (lease) => (lease.count ? html`<${KeyCount} ...${lease} />` : "none")],
    ["Expires in", ({ ttl, remaining }) => html`${duration(remaining)} <meter max=${ttl} value=${remaining} aria-label="Remaining share of the time"></meter>`, "numeric"],
    ["Time to live", ({ ttl }) => duration(ttl), "numeric"],
    ["Action", (lease) => html`<button type="button" class="danger" onClick=${() => run(() => revoke(lease))}>Revoke</button>`, "action"],
  ];
  const leases = pages.data?.leases ?? [];
  return html`
    <h1>Leases</h1>
    <${Failure} error=${error ?? pages.error} />
    ${pages.data && !leases.length && html`<${Empty} title="There are no leases">A lease deletes its keys when its client stops renewing it. Keys with a time to live have one, and so do locks.</${Empty}>`}
    ${leases.length > 0 &&
    html`
      <p class="note">${plural(pages.data.count, "lease")}</p>
      <${Table} columns=${columns} rows=${leases} keyOf=${({ lease }) => lease} />
    `}
    <${Pager} pages=${pages} />
  `;
}
