// Uses the types that openapi-typescript has generated: node generated.mjs URL
// It prints what it sees, in the same form as generated.py.

import createClient from "openapi-fetch";
import type { components, paths } from "./kv.js";

declare const process: { argv: string[] };
type Schemas = components["schemas"];

const client = createClient<paths>({ baseUrl: process.argv[2] });

// The types are those of the values that are shown, so a field that the description lacks does not compile.
function show(...values: (string | number | boolean | null | undefined)[]) {
  console.log(JSON.stringify(values));
}

const get = (key: string) => client.GET("/v1/kv/{key}", { params: { path: { key } } });
const put = (key: string, body: string, header: paths["/v1/kv/{key}"]["put"]["parameters"]["header"]) =>
  client.PUT("/v1/kv/{key}", { params: { path: { key }, header }, body, bodySerializer: (text) => text });

show("set", (await client.POST("/set", { body: { key: "app/a", value: "one" } })).data?.revision);
const record = (await get("app/a")).data!;
show("get", record.value, (await get("absent")).error?.error.code);

show("swap", (await put("app/a", "zwölf", { "If-Match": `"${record.mod_revision}"` })).data?.revision);
const late = (await put("app/a", "late", { "If-Match": `"${record.mod_revision}"` })).error!;
show("late swap", late.error.code, late.mod_revision);
show("create", (await put("app/b", "two", { "If-None-Match": "*" })).data?.revision);

let position: string | undefined;
do {
  const { data } = await client.GET("/v1/kv", { params: { query: { prefix: "app/", limit: 1, continue: position } } });
  show("page", ...data!.kvs!.map((each) => each.value));
  position = data!.continue ?? undefined;
} while (position);

const body: Schemas["Transaction"] = {
  compare: [{ key: "app/a", target: "version", op: "=", value: 2 }],
  success: [
    { op: "get", key: "app/a" },
    { op: "get", key: "absent" },
    { op: "increment", key: "count", by: 2 ** 40 },
    { op: "delete", key: "app/b" },
    { op: "range", prefix: "app/" },
    { op: "txn", success: [{ op: "put", key: "app/c", value: "three" }] },
  ],
};
const done = (await client.POST("/v1/txn", { body })).data!;
const [found, absent, count, deleted, listed, nested] = done.results;
const inner = [listed?.kvs?.[0].key, nested?.results?.[0]?.key];
show("txn", done.succeeded, found?.value, absent?.value, count?.value, deleted?.deleted, ...inner);

const query = { prefix: "app/", from_revision: done.revision, poll: 5 };
for (const event of (await client.GET("/v1/watch", { params: { query } })).data!.events) {
  show("event", event.type, event.kv.key, event.kv.value, event.prev_kv?.value);
}

const path = { name: "job" };
const lock = (await client.POST("/v1/locks/{name}", { params: { path }, body: { ttl: 600 } })).data!;
const refused = (await client.POST("/v1/locks/{name}", { params: { path }, body: {} })).error!;
const fence = { "X-Lock": `job=${lock.token}` };
show("lock", refused.error.code, refused.holder === lock.token);
show("renew", (await client.POST("/v1/leases/{id}/keepalive", { params: { path: { id: lock.lease } } })).data?.ttl);
show("fenced", (await put("report", "done", fence)).data?.key);
const release = await client.DELETE("/v1/locks/{name}", { params: { path, query: { token: lock.token } } });
show("release", release.data?.released);
show("late write", (await put("report", "late", fence)).error?.error.code);

// The type of a pattern's fields applies to all others too, so this compiles only if that of has_password is open.
export const user: Schemas["SetUser"] = { password: "a password", roles: ["admin"], has_password: true };
