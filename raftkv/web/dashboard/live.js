// Data that stays current: reads that are repeated while the page is visible, and pages of long lists.

import { VISITED } from "./address.js";
import { useEffect, useRef, useState } from "./vendor/preact.js";

export const PAGE_LENGTH = 50;

const RETRY_SECONDS = 2;
const MAX_SEARCH_REQUESTS = 100; // for each click

export const maySucceedLater = (error) => error?.isTemporary || error?.status === 429;

/** Call `retry` a while after each error of a read that may succeed later. */
export function useRetry(error, retry) {
  useEffect(() => {
    const timer = maySucceedLater(error) && setTimeout(retry, RETRY_SECONDS * 1000);
    return () => clearTimeout(timer);
  }, [error]);
}

/**
 * Read again every `seconds`, and at once when `inputs` change or the page becomes visible. With 0, read once, or until
 * the node answers.
 *
 * After a failure, `data` and `at` (when it was read) stay, and `error` says why they are old.
 */
export function useRepeated(read, seconds, inputs) {
  const [state, setState] = useState({});
  const latest = useRef();
  useEffect(() => {
    let timer;
    let isWanted = true;
    let calls = 0; // of `run` since the present read began. One read at a time, so that a flood of them starves none.
    const run = async () => {
      calls += 1;
      if (calls > 1 || !isWanted) return;
      clearTimeout(timer);
      let found;
      try {
        found = { data: await read(), at: Date.now(), error: null };
      } catch (error) {
        found = { error };
      }
      if (!isWanted) return;
      setState((before) => ({ ...before, ...found }));
      const isAskedAgain = calls > 1;
      calls = 0;
      if (isAskedAgain) return run();
      const pause = seconds || (maySucceedLater(found.error) && RETRY_SECONDS);
      const isRefused = [401, 403].includes(found.error?.status); // the node would log each repeat
      if (pause && !document.hidden && !isRefused) timer = setTimeout(run, pause * 1000);
    };
    const appear = () => document.hidden || run();
    document.addEventListener("visibilitychange", appear);
    latest.current = run;
    run();
    return () => {
      isWanted = false;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", appear);
    };
  }, inputs);
  return { ...state, reload: () => void latest.current?.() };
}

/**
 * Call `start` whenever the page becomes visible, and the function that it returns when the page is hidden. All tabs share
 * a browser's six connections to a node, so a hidden one must hold none.
 *
 * @returns a function that ends this.
 */
export function whileVisible(start) {
  let stop;
  const follow = () => {
    stop?.();
    stop = document.hidden ? undefined : start();
  };
  document.addEventListener("visibilitychange", follow);
  follow();
  return () => (document.removeEventListener("visibilitychange", follow), stop?.());
}

/**
 * Search the history backwards. The search pauses at each result, and with `isTooLong` after some requests; `next` continues it.
 * `end` is the revision that it has reached.
 *
 * @param run is given the search: it makes requests with `send`, awaits `show` for a result, and keeps in `end` the oldest
 *   revision that it has examined. Its own result is the last `data`.
 * @param restarts whether it begins again at the revision of the last `next` when the page becomes visible.
 */
export function useSearch(run, inputs, { restarts = false } = {}) {
  const [state, setState] = useState({});
  useEffect(() => {
    let origin = {};
    const start = () => {
      let [left, isWanted] = [MAX_SEARCH_REQUESTS, true];
      const report = (now) => isWanted && setState({ ...now, end: search.end, isContinued: origin.isContinued });
      const show = async (data) => {
        await new Promise((resume) => report({ data, next: () => isWanted && resume() }));
        [origin, left] = [{ end: search.end, isContinued: true }, MAX_SEARCH_REQUESTS];
        report({});
      };
      const send = async (read, isRepeat) => {
        if (left <= 0 || !isWanted) await show({ isTooLong: true }); // an unwanted search stays here
        left -= 1;
        if (!isRepeat) report({});
        return read().catch(async (error) => {
          if (!maySucceedLater(error)) throw error;
          if (error.status !== 429 || isRepeat) report({ error }); // a long search reaches a rate limit again and again
          await new Promise((resume) => setTimeout(resume, RETRY_SECONDS * 1000));
          left += 1; // a new search would use up a rate limit again
          return send(read, true).finally(() => report({}));
        });
      };
      const search = { ...origin, send, show };
      run(search).then((data) => report({ data }), (error) => report({ error }));
      return () => (isWanted = false);
    };
    return restarts ? whileVisible(start) : start();
  }, inputs);
  return state;
}

/**
 * Read one page of a list at a time, however long the list is. `seconds` is 0 to read each page once.
 *
 * @param visited keeps the number of the page for the next list with this query.
 * @param isEmpty says whether a page has no rows.
 */
export function usePages(readPage, query, seconds, { visited = VISITED, isEmpty = () => false } = {}) {
  const [tokens, setTokens] = useState([null]); // of the pages up to the wanted one
  const list = JSON.stringify(query);
  const read = async () => ({ ...(await readPage({ ...query, limit: PAGE_LENGTH, continue: tokens.at(-1) })), tokens });
  const found = useRepeated(read, seconds, [list, tokens]);
  const { continue: token, tokens: shown = tokens } = found.data ?? {}; // the number and the buttons belong to the shown rows
  const next = token && (() => setTokens([...shown, token]));
  const previous = shown.length > 1 && (() => setTokens(shown.slice(0, -1)));
  const isOld = found.error?.code === "compacted"; // the revision of the first page
  useEffect(() => isOld && setTokens([null]), [isOld]);
  // A token continues at its old revision, so a new list pages forward to where the previous one was.
  const [isReturning, setReturning] = useState(visited.get(list) > 1);
  useEffect(() => {
    if (!found.data) return;
    if (isReturning && next && shown.length < visited.get(list)) return next();
    if (previous && !next && isEmpty(found.data)) previous();
    if (shown.length !== (visited.get(list) ?? 1)) visited.set(list, shown.length);
    setReturning(false);
  }, [found.data]);
  const data = isReturning ? undefined : found.data;
  return { ...found, data, error: isOld ? null : found.error, page: shown.length, next: data && next, previous: data && previous };
}

/** Return `run`, which calls an asynchronous function, with the state of the last call. A refusal goes when `inputs` change. */
export function useAction(inputs = []) {
  const [state, setState] = useState({});
  const isInDoubt = useRef(false); // a repeat may be refused because an attempt with an unknown outcome has succeeded
  const run = (action) => {
    setState({ isBusy: true });
    const failed = (error) => {
      setState({ error: Object.assign(error, { followsUnknown: isInDoubt.current && !error.isUnknown }) });
      isInDoubt.current ||= error.isUnknown;
    };
    action().then(() => setState({}), failed);
  };
  useEffect(() => setState((now) => (now.error && !now.error.isUnknown ? {} : now)), inputs);
  return { ...state, run, isInDoubt: isInDoubt.current };
}
