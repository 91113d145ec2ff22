// A new user for each test, logged in both in the browser and on the command line, which is the oracle.
import { readFileSync } from "node:fs";
import { test as base, expect, type Page } from "@playwright/test";
import { AccountService } from "../../src/gen/coffer/v1/account_pb";
import { FilesService } from "../../src/gen/coffer/v1/files_pb";
import { Cluster, type Machine, type Mode, PASSWORD, type Process } from "./cluster";
import { Server } from "./http";

export { expect };

let users = 0;

export class App {
  readonly cli: Machine;
  readonly machines: Machine[] = [];
  name = "";
  token = "";
  server: Server;
  console?: Process;

  constructor(
    readonly cluster: Cluster,
    readonly mode: Mode,
  ) {
    this.cli = this.machine();
    this.server = new Server(`https://${cluster.address}`, cluster.ca);
  }

  get home() {
    return `/${this.name}`;
  }

  machine() {
    const machine = this.cluster.machine();
    this.machines.push(machine);
    return machine;
  }

  /** Starts `coffer console` where the mode needs it, and returns the address to open. */
  async serve() {
    if (this.mode === "gateway") return this.server.origin;
    this.console = this.cli.start("console", "--no-browser");
    const link = await this.console.printed(/http:\S+/);
    this.server = new Server(new URL(link).origin, this.cluster.ca);
    return link;
  }

  async register(name = `alice${++users}`) {
    this.name = name;
    if (this.mode === "gateway") {
      const { session } = await this.server.client(FilesService).register({ name, password: PASSWORD });
      this.token = session?.token ?? "";
      await this.cli.run("login", name);
      return;
    }
    await this.cli.run("register", name);
    const code = (await this.serve()).split("/").at(-1);
    this.token = (await this.server.client(AccountService).openConsole({ code })).token;
  }

  /** Another user, who has only the command line. */
  async other(name = `bob${++users}`) {
    const cli = this.machine();
    const code: string = JSON.parse(await cli.run("--json", "register", name)).recovery_code;
    return { name, cli, code };
  }

  /** Loads a screen by its URL. */
  async open(page: Page, route = "") {
    await page.goto(`${this.server.origin}/licenses.txt`);
    await page.evaluate((token) => sessionStorage.setItem("token", token), this.token);
    await page.goto(`${this.server.origin}/#/${route}`);
  }

  async close() {
    for (const machine of this.machines) await machine.close();
  }
}

export const test = base.extend<{ mode: Mode; guest: App; app: App }, { cluster: Cluster }>({
  mode: ["local", { option: true }],
  cluster: [
    async ({ browserName: _ }, use) => {
      const cluster = new Cluster();
      await cluster
        .start()
        .then(use)
        .finally(() => cluster.host.close());
    },
    { scope: "worker" },
  ],
  /** Nobody is registered yet. */
  guest: async ({ cluster, mode }, use) => {
    const app = new App(cluster, mode);
    await use(app);
    await app.close();
  },
  app: async ({ guest }, use) => {
    await guest.register();
    await use(guest);
  },
  // Every test fails on an exception, a CSP violation or a request to another host.
  context: async ({ context }, use) => {
    const faults: string[] = [];
    context.on("weberror", (error) => faults.push(error.error().message));
    context.on(
      "console",
      (message) =>
        /Content Security Policy|Trusted/.test(message.text()) &&
        !message.location().url.includes("/content/") &&
        faults.push(message.text()),
    );
    context.on(
      "request",
      (request) => /^(https?:\/\/127\.0\.0\.1:|chrome|data:|about:)/.test(request.url()) || faults.push(request.url()),
    );
    // For working on the app without recompiling Coffer.
    if (process.env.CONSOLE_DIST) {
      await context.route(/\/app\.(js|css)$/, (route) =>
        route.fulfill({ path: process.env.CONSOLE_DIST + new URL(route.request().url()).pathname }),
      );
    }
    await use(context);
    expect(faults).toEqual([]);
  },
});

export function row(page: Page, name: string) {
  return page.getByRole("row").filter({ has: page.getByText(name, { exact: true }) });
}

export function button(page: Page, name: string) {
  return page.getByRole("button", { name, exact: true });
}

export async function choose(page: Page, name: string, action: string) {
  await button(page, `Actions for ${name}`).click();
  await page.getByRole("menuitem", { name: action }).click();
}

/** Confirms the open dialog, and waits until it has closed. */
export async function confirm(page: Page, action: string) {
  await page.getByRole("dialog").getByRole("button", { name: action, exact: true }).click();
  await expect(page.getByRole("dialog")).toHaveCount(0);
}

export async function upload(page: Page, ...paths: string[]) {
  const chooser = page.waitForEvent("filechooser");
  await button(page, "Upload").click();
  await page.getByRole("menuitem", { name: "Upload files" }).click();
  await (await chooser).setFiles(paths);
}

/** Drops local files or folders on the page, as a file manager does. */
export async function drop(page: Page, ...files: string[]) {
  await expect(button(page, "Upload")).toBeVisible();
  const session = await page.context().newCDPSession(page);
  for (const type of ["dragEnter", "dragOver", "drop"] as const) {
    await session.send("Input.dispatchDragEvent", {
      type,
      x: 600,
      y: 400,
      data: { items: [], files, dragOperationsMask: 1 },
    });
  }
}

export async function downloaded(page: Page, start: () => Promise<unknown>) {
  const [download] = await Promise.all([page.waitForEvent("download"), start()]);
  const path = await download.path();
  return { path, name: download.suggestedFilename(), bytes: readFileSync(path) };
}

export function tray(page: Page) {
  return page.getByRole("complementary", { name: "Transfer summary" });
}

/** Holds back the parts of uploads, after `count` have passed. The result lets them through again. */
export async function holdParts(page: Page, count: number) {
  let passed = 0;
  let [release, onHeld] = [() => {}, () => {}];
  const released = new Promise<void>((resolve) => {
    release = resolve;
  });
  const held = new Promise<void>((resolve) => {
    onHeld = resolve;
  });
  await page.route("**/WriteUpload", async (route) => {
    if (++passed > count) {
      onHeld();
      await released;
    }
    await route.continue().catch(() => {});
  });
  return { held, release, parts: () => passed };
}
