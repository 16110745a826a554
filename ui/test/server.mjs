// Runs a dev-mode server on free ports, and gives tests direct access to its HTTP API.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:net";

const BINARY = process.env.LICTOR_BIN;
const START_TIMEOUT_MS = 120_000;

/** Returns ports chosen by the operating system. Another process could take one before the server binds it. */
async function freePorts(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const ports = listeners.map((listener) => listener.address().port);
  await Promise.all(listeners.map((listener) => (listener.close(), once(listener, "close"))));
  return ports;
}

export class Server {
  /** Starts a server and waits until its node appears in the catalog. If `token` is given, all requests of this client use it. */
  static async start(name, flags = [], token = "") {
    const [http, server, serf] = await freePorts(3);
    const args = ["agent", "-dev", `-node=${name}`, `-http-port=${http}`, `-server-port=${server}`, `-serf-lan-port=${serf}`];
    args.push("-dns-port=-1");
    const child = spawn(BINARY, [...args, "-log-level=err", ...flags], { stdio: ["ignore", "ignore", "inherit"] });
    const started = new Server();
    Object.assign(started, { child, base: `http://127.0.0.1:${http}`, headers: token ? { "X-Consul-Token": token } : {} });
    const deadline = Date.now() + START_TIMEOUT_MS;
    while (!(await started.isReady())) {
      if (child.exitCode !== null || Date.now() > deadline) {
        child.kill("SIGKILL");
        throw new Error(`failed to start ${BINARY}: it exited or did not become ready before the timeout`);
      }
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
    return started;
  }

  async isReady() {
    const response = await fetch(`${this.base}/v1/catalog/nodes`, { headers: this.headers }).catch(() => null);
    return response?.ok && (await response.json()).length > 0;
  }

  async stop() {
    if (this.child.exitCode !== null || this.child.signalCode !== null) return;
    this.child.kill("SIGKILL");
    await once(this.child, "exit");
  }

  async request(method, path, body) {
    const response = await fetch(this.base + path, { method, body, headers: this.headers });
    return response.text();
  }

  async put(key, value, query = "") {
    return this.request("PUT", `/v1/kv/${encodeURIComponent(key)}${query}`, value);
  }

  /** Returns the value of a key, or null if the key does not exist. */
  async value(key) {
    const response = await fetch(`${this.base}/v1/kv/${encodeURIComponent(key)}?raw`, { headers: this.headers });
    return response.status === 404 ? null : Buffer.from(await response.arrayBuffer());
  }

  async session(fields) {
    return JSON.parse(await this.request("PUT", "/v1/session/create", JSON.stringify({ LockDelay: "0s", ...fields }))).ID;
  }
}
