// Leases, and the keys that are deleted with them.

import { linkTo } from "./address.js";
import { leaseRemoval, readLease, readLeases } from "./api.js";
import { confirmed } from "./confirmation.js";
import { duration, plural } from "./format.js";
import { PAGE_LENGTH, usePages, useRepeated } from "./live.js";
import { Empty, Failure, keyLink, Names, Pager, Table } from "./widgets.js";
import { html, useState } from "./vendor/preact.js";

/** The first keys of a lease, read while they are wanted. */
function LeaseKeys({ lease, count }) {
  const { data, error } = useRepeated(() => readLease(lease, PAGE_LENGTH), 2, [lease, count]);
  if (error) return html`<${Failure} error=${error} />`;
  if (!data) return html`<p class="note">Reading…</p>`;
  return html`<${Names} names=${data.keys} count=${data.count} limit=${PAGE_LENGTH} show=${keyLink} />`;
}

function KeyCount({ lease, count, startsOpen }) {
  const [isOpen, setOpen] = useState(startsOpen);
  return html`
    <details open=${isOpen} onToggle=${(event) => setOpen(event.target.open)}>
      <summary>${plural(count, "key")}</summary>
      ${isOpen && html`<${LeaseKeys} lease=${lease} count=${count} />`}
    </details>
  `;
}

const describe = ({ keys, count }) => html`
  ${count > 0 && html`<p>${plural(count, "key")} will be deleted:</p><${Names} names=${keys} count=${count} />`}
  <p>${!count && "It has no keys. "}A lock that uses the lease is released.</p>
`;

/** Return a list with one lease, or an empty one if there is no such lease. */
const readOne = (lease) =>
  readLease(lease, 1).then((found) => ({ leases: [found] }), (error) => (error.code === "lease_not_found" ? { leases: [] } : Promise.reject(error)));

/** @param item the only lease to show. */
export const Leases = ({ item, self, rights }) => html`<${LeaseList} key=${item} isAnonymous=${self.how === "anonymous"} seesAll=${rights.has("admin")} only=${/^\d+$/.test(item) ? item : undefined} />`;

function LeaseList({ only, isAnonymous, seesAll }) {
  const pages = usePages(only ? () => readOne(only) : readLeases, {}, 2, { isEmpty: ({ leases }) => !leases.length });
  const revoke = ({ lease }) => {
    const report = ({ deleted }) => `Lease ${lease} was revoked, and ${plural(deleted, "key")} deleted.`;
    confirmed(leaseRemoval(lease), { title: `Revoke lease ${lease}?`, action: "Revoke", describe, report, onChanged: pages.reload });
  };
  const columns = [
    ["Lease", ({ lease }) => lease],
    ["Keys", (lease) => (lease.count ? html`<${KeyCount} ...${lease} startsOpen=${Boolean(only)} />` : "none")],
    ["Expires in", ({ ttl, remaining }) => html`${duration(remaining)} <meter max=${ttl} value=${remaining} aria-label="Remaining share of the time"></meter>`, "numeric"],
    ["Time to live", ({ ttl }) => duration(ttl), "numeric"],
    ["Action", (lease) => lease.may_revoke !== false && html`<button type="button" class="danger" onClick=${() => revoke(lease)}>Revoke</button>`, "action"],
  ];
  const isForeign = only && pages.error?.document.needs?.right === "admin";
  const leases = (!isForeign && pages.data?.leases) || [];
  const none = only ? "There is no such lease" : seesAll ? "There are no leases" : "You have no leases";
  return html`
    <div class="detail-head"><h1>${only ? `Lease ${only}` : "Leases"}</h1>${only && html`<a href=${linkTo("leases")}>All leases</a>`}</div>
    ${isForeign ? html`<${Empty} title="This lease belongs to another user">You may read none of its keys.</${Empty}>` : html`<${Failure} error=${pages.error} />`}
    ${pages.data && !isForeign && !leases.length && !pages.next && !pages.previous && html`<${Empty} title=${none}>${only && "It has ended, or has never existed. "}A lease deletes its keys when its client stops renewing it. Keys with a time to live have one, and so do locks.</${Empty}>`}
    ${leases.length > 0 &&
    html`
      ${!only && html`<p class="note">${plural(pages.data.count, "lease")}${!seesAll && (isAnonymous ? " of clients without a login" : "; those of other users are not listed")}. The list includes the leases of locks.</p>`}
      <${Table} columns=${columns} rows=${leases} keyOf=${({ lease }) => lease} />
    `}
    <${Pager} pages=${pages} />
  `;
}
