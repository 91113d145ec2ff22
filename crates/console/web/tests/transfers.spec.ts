import { randomBytes } from "node:crypto";
import { readdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { AccountService } from "../src/gen/coffer/v1/account_pb";
import { FilesService } from "../src/gen/coffer/v1/files_pb";
import { TransferService } from "../src/gen/coffer/v1/transfers_pb";
import { Cluster, PASSWORD } from "./support/cluster";
import {
  App,
  button,
  choose,
  confirm,
  downloaded,
  expect,
  holdParts,
  row,
  test,
  tray,
  upload,
} from "./support/fixtures";

/** Three parts. */
const LARGE = randomBytes(9 << 20);

function filesBelow(dir: string): string[] {
  const paths = readdirSync(dir).map((name) => join(dir, name));
  return paths.flatMap((path) =>
    statSync(path, { throwIfNoEntry: false })?.isDirectory() ? filesBelow(path) : [path],
  );
}

test("an upload can be cancelled, retried and resumed, and the previous version stays until it is complete", async ({
  app,
  page,
}) => {
  const [remote, local] = [`${app.home}/film`, app.cli.write("film", LARGE)];
  await app.cli.put(remote, "previous");
  await app.open(page);
  let gate = await holdParts(page, 1);
  await upload(page, local, app.cli.write("small", "small"));
  await confirm(page, "Replace");
  await gate.held;
  await tray(page).getByRole("link").click();
  await expect(page.getByText("Done", { exact: true })).toBeVisible();
  await button(page, "Clear finished").click();
  await expect(page.getByRole("listitem")).toHaveText([/film.*4\.0 MiB of 9\.0 MiB · .*\/s · .* left/]);
  await button(page, "Cancel film").click();
  await expect(page.getByText("Cancelled")).toBeVisible();
  const transfers = app.server.client(TransferService, app.token);
  await expect.poll(async () => (await transfers.listTransfers({})).transfers).toEqual([]);
  expect(await app.cli.run("cat", remote)).toBe("previous");

  gate = await holdParts(page, 2);
  await button(page, "Retry").click();
  await confirm(page, "Replace");
  await gate.held;
  page.once("dialog", (warning) => warning.accept());
  await page.reload();
  await expect(page.getByText("Interrupted")).toBeVisible();
  expect(await app.cli.run("cat", remote)).toBe("previous");
  gate = await holdParts(page, Infinity);
  const [chooser] = await Promise.all([page.waitForEvent("filechooser"), button(page, "Resume").click()]);
  await chooser.setFiles(local);
  await expect(page.getByText("Done", { exact: true })).toBeVisible();
  expect(gate.parts(), "one call asks for the offset, and one sends the rest").toBe(2);
  expect((await app.cli.bytes(remote)).equals(LARGE)).toBe(true);

  await page.getByRole("link", { name: "Files", exact: true }).click();
  expect((await downloaded(page, () => choose(page, "film", "Download"))).bytes.equals(LARGE)).toBe(true);
  await tray(page).getByRole("link").click();
  await expect(page.getByRole("listitem").last()).toHaveText(
    app.mode === "local" ? /from (storage nodes|the gateway).*Done/ : /Done/,
  );
});

test("an upload is retried after its session has ended, and abandoned ones make way", async ({ app, page }) => {
  const files = app.server.client(FilesService, app.token);
  for (let at = 0; at < 8; at++) await files.startUpload({ path: `${app.home}/orphan${at}` });
  await app.open(page);
  const gate = await holdParts(page, 1);
  await upload(page, app.cli.write("film", LARGE));
  await gate.held;
  const account = app.server.client(AccountService, app.token);
  await account.endSession({ id: (await account.listSessions({})).sessions.find((it) => it.current)?.id });
  gate.release();
  await expect(page.getByText("Your session has ended")).toBeVisible();
  await page.getByLabel("Password").fill(PASSWORD);
  await button(page, "Log in").click();
  await expect(tray(page)).toContainText("1 failed");
  expect(await app.cli.names(app.home)).toEqual([]);
  await tray(page).getByRole("link").click();
  await button(page, "Retry").click();
  await expect(page.getByText("Done", { exact: true })).toBeVisible();
  expect((await app.cli.bytes(`${app.home}/film`)).equals(LARGE)).toBe(true);
});

test("eight tabs share one login and one event stream", async ({ app, page, context }) => {
  await app.open(page);
  await expect(button(page, "Upload")).toBeVisible();
  const tabs = [page];
  while (tabs.length < 8) {
    const tab = await context.newPage();
    await tab.goto(app.server.origin);
    await expect(button(tab, "Upload")).toBeVisible();
    tabs.push(tab);
  }
  const last = tabs[7] ?? page;
  await upload(last, app.cli.write("late", "late"));
  await expect(row(last, "late")).toBeVisible();
  await (await app.other()).cli.run("send", app.name, "hello");
  await expect(last.getByRole("link", { name: "Messages 1 unread" })).toBeVisible();
  await last.getByRole("link", { name: /^Account/ }).click();
  await button(last, "Log out").click();
  for (const tab of tabs) await expect(tab.getByRole("heading", { name: "Log in" })).toBeVisible();
});

test("servers see no plaintext, and their faults are never mistaken for data", async ({ mode, page }) => {
  const cluster = new Cluster();
  let app: App | undefined;
  const kill = (server: string) => process.kill(Number(readFileSync(join(cluster.dir, server, "pid"))), "SIGKILL");
  try {
    app = new App(await cluster.start("--processes", "--restart-after", "0"), mode);
    await app.register();
    await app.open(page);
    const content = Buffer.concat([Buffer.from("canary-content"), LARGE]);
    await upload(page, app.cli.write("canary-name", content));
    await expect(tray(page)).toContainText("1 done");
    const saved = page.waitForEvent("download");
    expect((await downloaded(page, () => choose(page, "canary-name", "Download"))).bytes.equals(content)).toBe(true);
    const secrets = ["canary", (await saved).url().split("/").at(-1) ?? "", app.token];
    for (const path of filesBelow(cluster.dir)) {
      // RocksDB may have deleted it since.
      const stored = await readFile(path).catch(() => Buffer.alloc(0));
      expect(
        secrets.filter((secret) => stored.includes(secret)),
        path,
      ).toEqual([]);
    }

    // The middle of the file is damaged on every node.
    const segments = () =>
      filesBelow(cluster.dir).filter(
        (it) =>
          it.includes("/data/segments/") &&
          readFileSync(it)
            .subarray(8 << 20, 9 << 20)
            .some(Boolean),
      );
    await expect.poll(() => segments().length).toBe(3);
    for (const path of segments())
      writeFileSync(
        path,
        readFileSync(path)
          .subarray(0, 8 << 20)
          .fill(0x55, 2 << 20),
        { flag: "r+" },
      );
    const [damaged] = await Promise.all([page.waitForEvent("download"), choose(page, "canary-name", "Download")]);
    await expect(tray(page)).toContainText("1 failed");
    expect(await damaged.failure()).not.toBeNull();

    const gate = await holdParts(page, 1);
    await upload(page, app.cli.write("film", LARGE));
    await gate.held;
    kill("storage-3");
    gate.release();
    await expect(row(page, "film")).toBeVisible();
    expect((await app.cli.bytes(`${app.home}/film`)).equals(LARGE)).toBe(true);

    await page.getByRole("link", { name: "Cluster" }).click();
    await expect(page.getByRole("alert").filter({ hasText: "is unreachable" })).toContainText("Restart it");
    await (app.console?.stop() ?? kill("gateway"));
    await page.getByRole("link", { name: "Files", exact: true }).click();
    await expect(page.getByText("This could not be loaded")).toBeVisible();
    await expect(page.getByText("This folder is empty")).toHaveCount(0);
  } finally {
    await app?.close();
    await cluster.host.close();
  }
});
