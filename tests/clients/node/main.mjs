// Tests KV operations, watches, locks, services and transactions with the `consul` package from npm.
import { createRequire } from "node:module";

const Consul = createRequire(`${process.cwd()}/`)("consul");
const [host, port] = process.env.CONSUL_HTTP_ADDR.split(":");
const consul = new Consul({ host, port });

const check = (description, passed) => console.log(passed ? "ok" : "FAIL", description);

await consul.kv.set("app/a", "1");
const { Value: value, ModifyIndex: index } = await consul.kv.get("app/a");
check("writes and reads a key", value === "1");
const staleWrite = await consul.kv.set({ key: "app/a", value: "2", cas: index - 1 });
check("updates a key with check-and-set", !staleWrite && (await consul.kv.set({ key: "app/a", value: "2", cas: index })));

const watch = consul.watch({ method: consul.kv.get, options: { key: "app/a" }, backoffFactor: 100 });
const seen = await new Promise((resolve) => {
  watch.on("change", ({ Value }) => (Value === "2" ? consul.kv.set("app/a", "3") : resolve(Value)));
  setTimeout(resolve, 10_000).unref();
});
watch.end();
check("watches a key", seen === "3");

const [first, second] = [await consul.session.create({ ttl: "10s" }), await consul.session.create({ ttl: "10s" })];
const acquire = (session) => consul.kv.set({ key: "lock", value: "", acquire: session.ID });
check("grants a lock to only one session", (await acquire(first)) && !(await acquire(second)));
await consul.kv.set({ key: "lock", value: "", release: first.ID });
check("acquires a released lock", await acquire(second));

await consul.agent.service.register({ name: "web", port: 80, check: { ttl: "10s" } });
await consul.agent.check.pass("service:web");
let healthy = [];
for (let tries = 0; tries < 100 && !healthy.length; tries++) {
  // The agent syncs its services to the catalog asynchronously.
  healthy = await consul.health.service({ service: "web", passing: true });
}
check("finds a healthy service", healthy[0]?.Service.Port === 80);
const verbs = [{ Verb: "set", Key: "t", Value: "MQ==" }, { Verb: "get", Key: "app/a" }];
const result = await consul.transaction.create(verbs.map((KV) => ({ KV })));
check("runs a transaction", result.Results.length === 2);
