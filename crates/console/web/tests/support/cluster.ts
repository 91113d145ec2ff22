// Real `coffer` processes: a cluster, and the machines of its users.
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join, resolve } from "node:path";
import { expect } from "@playwright/test";

export type Mode = "local" | "gateway";
export const PASSWORD = "correct horse battery staple";
const PROGRAM = resolve(process.env.COFFER ?? "../../../target/debug/coffer");

/** The headless shell is Chromium without its user interface, which every new profile would otherwise load. */
export function chromium() {
  const found = (process.env.PATH ?? "").split(":").map((dir) => join(dir, "chromium-headless-shell"));
  return process.env.CHROMIUM ?? found.find(existsSync);
}

export class Process {
  output = "";
  constructor(readonly child: ChildProcess) {
    for (const stream of [child.stdout, child.stderr])
      stream?.on("data", (text) => {
        this.output += text;
      });
  }

  /** Waits until the output matches `count` times, and returns the last match. */
  async printed(pattern: RegExp, count = 1) {
    const matches = () => [...this.output.matchAll(new RegExp(pattern, "g"))];
    await expect.poll(() => matches().length >= count || this.output, { intervals: [50] }).toBe(true);
    return matches()[count - 1]?.at(-1) ?? "";
  }

  async stop() {
    if (this.child.exitCode !== null || this.child.signalCode !== null) return;
    this.child.kill("SIGINT");
    await once(this.child, "exit");
  }
}

/** A computer with its own session and state. Its PATH is empty, so Coffer cannot use Node. */
export class Machine {
  readonly dir = mkdtempSync(join(tmpdir(), "coffer-console-"));
  private readonly runtime = mkdtempSync("/dev/shm/coffer-console-");
  private readonly processes: Process[] = [];
  readonly env: Record<string, string>;

  constructor(env: Record<string, string>) {
    this.env = { PATH: "", HOME: this.dir, XDG_RUNTIME_DIR: this.runtime, COFFER_PASSWORD: PASSWORD, ...env };
  }

  /** Runs a command, and returns its output. A failure has the exit code as `code`. */
  run(...args: string[]) {
    return new Promise<string>((done, fail) => {
      const options = { cwd: this.dir, env: this.env, maxBuffer: 1 << 28 };
      execFile(PROGRAM, args, options, (error, output) => (error ? fail(error) : done(output))).stdin?.end();
    });
  }

  start(...args: string[]) {
    const started = new Process(spawn(PROGRAM, args, { cwd: this.dir, env: this.env }));
    this.processes.push(started);
    return started;
  }

  write(name: string, content: string | Buffer) {
    const path = join(this.dir, name);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, content);
    return path;
  }

  put(path: string, content: string | Buffer) {
    return this.run("put", this.write("outgoing", content), path);
  }

  async bytes(path: string) {
    rmSync(join(this.dir, "incoming"), { force: true });
    await this.run("get", path, "incoming");
    return readFileSync(join(this.dir, "incoming"));
  }

  async names(path: string): Promise<string[]> {
    return JSON.parse(await this.run("--json", "ls", path))
      .map((entry: { name: string }) => entry.name)
      .sort();
  }

  async close() {
    for (const process of this.processes) await process.stop();
    for (const dir of [this.dir, this.runtime]) rmSync(dir, { recursive: true, force: true });
  }
}

export class Cluster {
  readonly host = new Machine({ COFFER_GATEWAY__CONSOLE: "true" });
  readonly dir = join(this.host.dir, "cluster");
  readonly ca = join(this.dir, "ca.pem");
  address = "";
  dev?: Process;

  async start(...args: string[]) {
    this.dev = this.host.start("dev", "--dir", this.dir, "--listen", "127.0.0.1:0", ...args);
    await this.dev.printed(/Ctrl-C stops/);
    this.address = await this.dev.printed(/address +(\S+)/);
    return this;
  }

  machine() {
    return new Machine({ COFFER_SERVER: this.address, COFFER_CA: this.ca });
  }
}
