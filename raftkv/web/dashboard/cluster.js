// The cluster at a glance: alarms, rates, and the members with their progress.

import ADVICE from "./advice.js";
import ALARMS from "./alarms.js";
import { readFaultTolerance } from "./api.js";
import { bytes, duration, measure, number, plural } from "./format.js";
import { useRepeated } from "./live.js";
import { Empty, Message, Table, textOf } from "./widgets.js";
import { html } from "./vendor/preact.js";

const MAX_SAMPLES = 90;
const MAX_SLOW_REQUESTS = 10;
const SLOW_LOG_WRITE_SECONDS = 0.1; // as in raftkv doctor

/** Sum up the requests of clients, without those of monitoring and those that wait for an event. */
function requestsIn(metrics) {
  const total = { count: 0, sum: 0 };
  const lines = /^raftkv_http_request_duration_seconds_(count|sum)\{.*?route="([^"]*)"\} (\S+)$/gm;
  for (const [, kind, route, value] of metrics.matchAll(lines))
    if (/^\/(get|set|delete|v3(beta)?\/kv|etcdserverpb\.KV\/|v1\/(?!auth|namespaces|cluster|status|watch|locks|elections))/.test(route)) total[kind] += Number(value);
  return total;
}

/** Add a reading to earlier ones of the same node. The rates are those since the previous reading. */
export function withSample(samples, { status, metrics }, at) {
  const last = samples.at(-1);
  const requests = requestsIn(metrics);
  const sample = { at, node: status.node_id, uptime: status.uptime, leader: status.leader, revision: status.revision, keys: status.keys, requests };
  if (!last || last.node !== sample.node || sample.uptime < last.uptime || requests.count < last.requests.count) return [sample];
  const seconds = (at - last.at) / 1000;
  const answered = requests.count - last.requests.count;
  // Without a leader the node learns of no changes, and afterwards it applies old ones.
  if (last.leader && sample.leader) sample.changes = Math.max(0, status.revision - last.revision) / seconds;
  sample.requestRate = answered / seconds;
  sample.milliseconds = answered ? (1000 * (requests.sum - last.requests.sum)) / answered : undefined;
  return [...samples.slice(-MAX_SAMPLES + 1), sample];
}

/** A measured value, and its course on the way to it; the latest reading is at the right. */
function Figure({ label, value, unit, note, readings }) {
  const course = readings.filter(Number.isFinite);
  const top = Math.max(...course, 0) || 1;
  const x = (place) => 100 - (100 * (course.length - 1 - place)) / Math.max(course.length - 1, 15);
  const points = course.map((reading, place) => `${x(place).toFixed(2)},${(29 - (27 * reading) / top).toFixed(1)}`);
  return html`
    <div class="figure">
      <dt>${label}</dt>
      <dd><strong>${value}</strong> ${unit}</dd>
      <dd class="note">${note}</dd>
      <dd>
        <svg viewBox="0 0 100 30" preserveAspectRatio="none" aria-hidden="true">
          ${course.length > 1 && html`<polygon points=${[`${x(0)},30`, ...points, "100,30"].join(" ")} /><polyline points=${points.join(" ")} />`}
        </svg>
      </dd>
    </div>
  `;
}

/** Return the state of a member in a word, and how serious it is. `voter` is the node's judgement of its progress. */
function healthOf(member, status, voter) {
  if (member.former) return ["", "Former"];
  if (!status) {
    const isMinimum = member.last_contact_is_minimum ?? member.match_index === 0; // a leader of 0.12.0 lacks the field
    const silent = member.healthy === false ? ` for ${isMinimum ? "at least " : ""}${duration(member.last_contact)}` : "";
    return ["bad", `No answer${silent}`];
  }
  if (status.alarms.length) return ["warning", plural(status.alarms.length, "alarm")];
  if (status.role === "removed" || status.role === "joining" || status.role === "repairing") return ["warning", status.role];
  if (status.leader && member.healthy === false) return ["warning", "No contact with the leader"];
  const writeSeconds = status.machine?.log_write_seconds;
  if (writeSeconds >= SLOW_LOG_WRITE_SECONDS) return ["warning", `Slow disk: ${measure(writeSeconds * 1000)} ms a write`];
  if (!status.leader) return ["warning", "No leader"];
  if (voter?.state === "stuck") return ["warning", "No progress"];
  if (voter?.state === "disconnected") return ["warning", "Lacks a connection"];
  if (member.promoting || voter?.state === "behind") return ["warning", "Catching up"];
  return ["good", member.standby ? "Standby" : "Healthy"];
}

/** A node may report no memory, or have no limit. */
function memoryOf({ memory_used_bytes: used, memory_limit_bytes: limit }) {
  if (!used) return "–";
  return limit ? html`<span title="${bytes(used)} of ${bytes(limit)}">${Math.round((100 * used) / limit)} %</span>` : bytes(used);
}

function Members({ status: own, cluster, statuses, voters }) {
  const commitIndex = Math.max(own.commit_index, ...Object.values(statuses).map((one) => one?.commit_index ?? 0));
  const rows = cluster.members.map((member) => ({ ...member, status: statuses[member.id], health: healthOf(member, statuses[member.id], voters[member.id]) }));
  const name = (member) => html`
    <div class="member">
      ${member.id === own.node_id ? html`${member.id} <span class="badge">this node</span>` : html`<a href=${dashboardOf(member)}>${member.id}</a>`}
      ${member.leader && html` <span class="badge leader">leader</span>`}
      <div class="note address">${member.http_addr}</div>
    </div>
  `;
  const columns = [
    ["Node", name],
    ["State", ({ health: [level, text] }) => html`<span class="state ${level}">${text}</span>`, "health"],
    ["Role", ({ role }) => role],
    ["Priority", (member) => number(member.leader_priority), "numeric"],
    ["Round trip", (member) => (member.healthy && member.round_trip ? `${measure(member.round_trip * 1000)} ms` : "–"), "numeric"],
    ["Entries behind", (member) => number(Math.max(0, commitIndex - (member.status?.applied_index ?? (member.match_index || NaN)))), "numeric"],
    ["Memory", ({ status }) => memoryOf(status?.machine ?? {}), "numeric"],
    ["Free disk space", ({ status }) => (status?.machine?.disk_bytes ? bytes(status.machine.free_bytes) : "–"), "numeric"],
    ["Running for", ({ status }) => duration(status?.uptime), "numeric"],
    ["Version", ({ status }) => status?.version ?? "–"],
  ];
  return html`<${Table} columns=${columns} rows=${rows} keyOf=${({ id }) => id} />`;
}

/** Return the address of another member's dashboard, with the same view. */
export const dashboardOf = (member) => (member.http_addr ? `${location.protocol}//${member.http_addr}/${location.hash}` : undefined);

/** Each alarm once, with the nodes that raise it. */
function Alarms({ statuses }) {
  const known = Object.values(statuses).filter(Boolean);
  const nodesWith = (alarm) => known.filter(({ alarms }) => alarms.includes(alarm)).map((status) => status.node_id);
  return [...new Set(known.flatMap(({ alarms }) => alarms))].map(
    (alarm) => html`
      <${Message} kind="warning">
        <p><strong>${nodesWith(alarm).join(", ")}: ${ALARMS[alarm]?.meaning ?? alarm}</strong></p>
        <p>What to do: ${ALARMS[alarm]?.advice ?? "see the manual"} <span class="note">(${alarm})</span></p>
      </${Message}>
    `,
  );
}

/** Why there is no leader, the connections that this node lacks, and what to do about silent members and slow disks. */
function Outage({ status, cluster, statuses, voters: progress }) {
  const voters = cluster.members.filter(({ role }) => role === "voter");
  const present = voters.filter(({ id }) => statuses[id]).length;
  const needed = Math.floor(voters.length / 2) + 1;
  const reason =
    present < needed
      ? `The majority is lost: only ${present} of ${voters.length} voters can be reached, and an election needs ${needed}. Writes fail until you start or reconnect ${plural(needed - present, "voter")}.`
      : "Writes fail until one is elected. If this lasts, run raftkv doctor.";
  const namesOf = (test) => cluster.members.filter(({ id, former }) => !former && test(statuses[id])).map(({ id }) => id).join(", ");
  const silent = namesOf((one) => !one);
  const slow = namesOf((one) => one?.machine?.log_write_seconds >= SLOW_LOG_WRITE_SECONDS);
  const stuck = Object.keys(progress).filter((id) => progress[id].state === "stuck");
  const lines = [
    !cluster.leader && `No leader is known. ${reason}`,
    ...(status.unreachable ?? []),
    silent && `No answer from ${silent}. What to do: start a node that has stopped. If it runs, ${ADVICE.silent}, and check its network.`,
    ...stuck.map((id) => `${id} ${progress[id].reason}. What to do: ${ADVICE.stuck}.`),
    slow && `The disk is slow on ${slow}. What to do: ${ADVICE.disk}.`,
  ].filter(Boolean);
  return lines.length > 0 && html`<${Message} kind=${cluster.leader ? "warning" : "error"}>${lines.map((line) => html`<p>${line}</p>`)}</${Message}>`;
}

/** The latest slow requests of all members; nothing if there are none. */
function SlowRequests({ statuses }) {
  const all = Object.entries(statuses).flatMap(([node, status]) => (status?.slow_requests ?? []).map((request) => ({ ...request, node })));
  const rows = all.sort((one, other) => one.age - other.age).slice(0, MAX_SLOW_REQUESTS);
  const advice = new Set(rows.map((request) => ADVICE.slow[request.waited_for] ?? ADVICE.slow.unknown));
  const columns = [
    ["Operation", ({ operation }) => textOf(operation)],
    ["Node", ({ node }) => textOf(node)],
    ["Caller", ({ user, client }) => textOf(user ? `${user} from ${client}` : client)],
    ["Count", ({ count }) => number(count), "numeric"],
    ["Latest", ({ age }) => `${duration(age)} ago`, "numeric"],
    ["Took", (request) => `${measure(request.duration)} s`, "numeric"],
    ["Size", (request) => bytes(request.size_bytes), "numeric"],
    ["Result", ({ result }) => result, "numeric"],
    ["Waited for", ({ reason }) => textOf(reason)],
  ];
  return (
    all.length > 0 &&
    html`
      <section aria-labelledby="slow-requests">
        <h2 id="slow-requests">Slow requests</h2>
        <${Table} columns=${columns} rows=${rows} />
        ${[...advice].map((text) => html`<p>What to do: ${text}.</p>`)}
      </section>
    `
  );
}

/** The first question of an operator. An earlier answer is not shown after a failure, since it may be a yes. */
function Tolerance({ data, error }) {
  if (error || !data) return html`<p class="summary"><strong class="state">Fault tolerance: ${error ? "unknown" : "checking…"}</strong></p>`;
  const hasLeader = Object.keys(data.voters).length > 0;
  const [level, headline] = data.can_lose_node
    ? ["good", "Tolerates one failure"]
    : hasLeader
      ? ["warning", "One more failure stops the cluster"]
      : ["bad", "The cluster has no working leader"];
  return html`
    <p class="summary">
      <strong class="state ${level}">${headline}</strong>
      <span class="text">${data.reason}</span>
    </p>
  `;
}

/** The members and the leader in one line. */
function Summary({ cluster, statuses, voters }) {
  const levels = cluster.members.filter((member) => !member.former).map((member) => healthOf(member, statuses[member.id], voters[member.id])[0]);
  const running = levels.filter((level) => level !== "bad").length;
  const level = cluster.leader ? (["bad", "warning"].find((one) => levels.includes(one)) ?? "good") : "bad";
  const all = levels.length === 1 ? "The only member is" : `All ${levels.length} members are`;
  return html`
    <p class="summary">
      <span class="state ${level}">${level === "good" ? `${all} healthy` : `${running} of ${plural(levels.length, "member")} running`}</span>
      <span>${cluster.leader ? `${cluster.leader} leads in term ${number(cluster.term)}` : "no leader"}</span>
      <span>cluster ${cluster.cluster_id.slice(0, 8)}</span>
    </p>
  `;
}

export function Cluster({ state, samples }) {
  const { status, cluster, statuses } = state;
  const tolerance = useRepeated(readFaultTolerance, 2, []);
  const voters = tolerance.data?.voters ?? {};
  if (!cluster.members.length)
    return html`<${Empty} title="This node is ${status.role}">It has no cluster yet. /health/ready says what it waits for.</${Empty}>`;
  const last = samples.at(-1) ?? {};
  const readings = (name) => samples.map((sample) => sample[name]);
  return html`
    <h1 class="visually-hidden">Cluster</h1>
    <div>
      <${Tolerance} ...${tolerance} />
      <${Summary} ...${state} voters=${voters} />
    </div>
    <${Alarms} statuses=${statuses} />
    <${Outage} ...${state} voters=${voters} />
    <dl class="figures">
      <${Figure} label="Changes" value=${measure(last.changes)} unit="per second" note="revision ${number(status.revision)}" readings=${readings("changes")} />
      <${Figure} label="Requests" value=${measure(last.requestRate)} unit="per second" note="at ${status.node_id}" readings=${readings("requestRate")} />
      <${Figure} label="Response time" value=${measure(last.milliseconds)} unit="ms" note="on average, at ${status.node_id}" readings=${readings("milliseconds")} />
      <${Figure} label="Keys" value=${number(status.keys)} note=${!cluster.leader && status.applied_index < status.last_index ? "so far; the rest of the log is applied once there is a leader" : "in the whole store"} readings=${readings("keys")} />
    </dl>
    <section class="members" aria-labelledby="members">
      <h2 id="members">Members</h2>
      <${Members} ...${state} voters=${voters} />
    </section>
    <${SlowRequests} statuses=${statuses} />
  `;
}
