// Uses npm's etcd3: node etcd_client.mjs URL...
// It prints what it sees, and then the value of each change of the key "watched" until it is stopped.

import { Etcd3 } from "etcd3";

const client = new Etcd3({ hosts: process.argv.slice(2) });
const show = (...values) => console.log(JSON.stringify(values));

await client.put("app/a").value("one");
const swap = () => client.if("app/a", "Value", "==", "one").then(client.put("app/a").value("two")).commit();
show("swap", (await swap()).succeeded, (await swap()).succeeded, await client.get("app/a").string());

const lease = client.lease(600);
await lease.put("app/b").value("leased");
show("leased", await client.getAll().prefix("app/").keys());
await lease.revoke();
show("revoked", await client.getAll().prefix("app/").keys());

const tryLock = () => client.lock("job").do(() => "acquired").catch((error) => error.constructor.name);
show("lock", await client.lock("job").do(tryLock), await tryLock());

const watcher = await client.watch().key("watched").create();
watcher.on("put", (record) => show("put", record.value.toString()));
watcher.on("disconnected", () => show("disconnected"));
show("watching");
