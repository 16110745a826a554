// Runs servers on loopback, and gives tests direct access to their HTTP API.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

const BINARY = process.env.LICTOR_BIN;
const PYTHON_HARNESS = fileURLToPath(new URL("../../tests/harness/python/lictor_harness.py", import.meta.url));
const START_TIMEOUT_MS = 120_000;

/**
 * Returns ports that no other test uses until `holder` exits. The Python harness reserves them, because Node 20 pads the name of
 * an abstract socket, and so cannot bind the names that the other harnesses use.
 */
async function reservePorts(count) {
  const holder = spawn("python3", [PYTHON_HARNESS, count], { stdio: ["pipe", "pipe", "inherit"] });
  for await (const line of createInterface(holder.stdout)) return { holder, ports: line.split(" ") };
  throw new Error(`failed to reserve ports with ${PYTHON_HARNESS}`);
}

const hasExited = (child) => child.exitCode !== null || child.signalCode !== null;

async function kill(child) {
  if (!child || hasExited(child)) return;
  child.kill("SIGKILL");
  await once(child, "exit");
}

export class Server {
  /** Starts a dev-mode server and waits until it is ready. If `token` is given, all requests of this client use it. */
  static async start(name, flags = [], token = "") {
    const server = new Server(name, await reservePorts(4), token);
    await Server.#startAll([server], () => ["-dev", ...flags]);
    return server;
  }

  /** Starts one server for each name, and waits until they have formed a cluster. */
  static async startCluster(names, flags = [], token = "") {
    const servers = await Promise.all(names.map(async (name) => new Server(name, await reservePorts(4), token)));
    for (const server of servers) server.directory = await mkdtemp(join(tmpdir(), "lictor-ui-"));
    const common = ["-server", `-bootstrap-expect=${names.length}`, ...servers.map(({ joinFlag }) => joinFlag), ...flags];
    await Server.#startAll(servers, ({ directory }) => [`-data-dir=${directory}`, ...common]);
    return servers;
  }

  /** Starts a client agent, and waits until it has joined `server`. */
  static async startClientAgent(name, server) {
    const agent = new Server(name, await reservePorts(4));
    agent.directory = await mkdtemp(join(tmpdir(), "lictor-ui-"));
    await Server.#startAll([agent], ({ directory }) => [`-data-dir=${directory}`, server.joinFlag]);
    return agent;
  }

  /** Starts those of `servers` that have crashed again, with their data, and waits until they are ready. */
  static async restart(servers) {
    await Server.#startAll(servers.filter(({ child }) => hasExited(child)), ({ flags }) => flags);
  }

  static async #startAll(servers, flagsOf) {
    try {
      for (const server of servers) {
        server.flags = flagsOf(server);
        server.child = spawn(BINARY, [...server.args, ...server.flags], { stdio: ["ignore", "ignore", "inherit"] });
      }
      for (const server of servers) await server.#waitUntilReady();
    } catch (error) {
      await Promise.all(servers.map((server) => server.stop()));
      throw error;
    }
  }

  constructor(name, { holder, ports: [http, server, serf, wan] }, token = "") {
    this.name = name;
    this.portHolder = holder;
    this.base = `http://127.0.0.1:${http}`;
    this.headers = token ? { "X-Consul-Token": token } : {};
    this.joinFlag = `-retry-join=127.0.0.1:${serf}`;
    this.wanJoinFlag = `-retry-join-wan=127.0.0.1:${wan}`;
    this.args = ["agent", `-node=${name}`, "-bind=127.0.0.1", "-log-level=err", "-dns-port=-1"];
    this.args.push(`-http-port=${http}`, `-server-port=${server}`, `-serf-lan-port=${serf}`, `-serf-wan-port=${wan}`);
  }

  /** Waits until the server's node is in the catalog, which sessions require, or until it denies the read as a secondary without ACLs. */
  async #waitUntilReady() {
    const deadline = Date.now() + START_TIMEOUT_MS;
    while (!/serfHealth|has not replicated the ACLs/.test(await this.request("GET", `/v1/health/node/${this.name}`).catch(() => ""))) {
      if (hasExited(this.child) || Date.now() > deadline) {
        throw new Error(`failed to start ${BINARY}: it exited or did not become ready before the timeout`);
      }
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  }

  /** Kills the server, deletes its data and frees its ports. */
  async stop() {
    await kill(this.child);
    await kill(this.portHolder);
    if (this.directory) await rm(this.directory, { recursive: true, force: true });
  }

  /** Kills the server. Its ports stay reserved, so that its peers and the browser cannot reach another test's server. */
  async crash() {
    await kill(this.child);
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
