// Every screen by its URL, and every dialog. With $SCREENSHOTS set, pictures of them are saved in that directory.
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import AxeBuilder from "@axe-core/playwright";
import type { Page } from "@playwright/test";
import { Cluster, type Mode } from "./support/cluster";
import { App, button, choose, expect, holdParts, test, upload } from "./support/fixtures";

/** Each mode has one look. For pictures, both have all four. */
function looksOf(mode: Mode) {
  const all = [
    ["dark", 390],
    ["light", 390],
    ["dark", 1280],
    ["light", 1280],
  ] as const;
  return process.env.SCREENSHOTS ? all : [all[mode === "local" ? 3 : 0]];
}

async function populate(app: App) {
  const { cli } = app;
  const [bob, carol] = [await app.other("bob"), await app.other("carol")];
  for (const [name, size] of Object.entries({
    "Budget 2027.xlsx": 48_200,
    "Launch plan.pdf": 1_830_000,
    "Product tour.mp4": 3_400_000,
    "Signed contracts.zip": 912_000,
    "Finance/Q3 report.pdf": 1,
    "Photos/Office.jpg": 1,
    "Website/index.html": 1,
    "Old draft.docx": 21_000,
    "Passwords.csv": 600,
  })) {
    cli.write(`work/${name}`, randomBytes(size));
  }
  cli.write("work/Dashboard.png", readFileSync("../../../docs/images/console-security.png"));
  cli.write("work/Meeting notes.md", "# Weekly meeting\n\n- Launch on the first Monday in March\n");
  await cli.run("put", "-r", "work", "/alice/Projects");
  await cli.run("share", "/alice/Projects/Website", "carol", "--role", "writer");
  await cli.run("share", "/alice/Projects", "bob", "--role", "writer");
  await cli.run("share", "/alice/Projects/Finance", "--restricted", "yes");
  await bob.cli.put(
    "/alice/Projects/Meeting notes.md",
    "# Weekly meeting\n\n- Launch on the first Monday in March\n- Bob reviews the budget by Friday\n",
  );
  await cli.run("rm", "/alice/Projects/Old draft.docx");
  await cli.run("group", "create", "design");
  await cli.run("group", "add", "design", "bob");
  await bob.cli.run("mkdir", "/bob/Research");
  await bob.cli.put("/bob/Research/Survey results.csv", randomBytes(74_000));
  await bob.cli.run("share", "/bob/Research", "alice");
  await bob.cli.run(
    "publish",
    "--yes",
    "/bob/Research/Survey results.csv",
    "--description",
    "Answers to the autumn customer survey",
  );
  await bob.cli.run("send", "alice", "I have updated the meeting notes. Can you check the launch date?");
  await cli.run("send", "bob", "The date is right. Do you have the new prices?");
  await bob.cli.run("send", "alice", bob.cli.write("Prices.xlsx", randomBytes(18_000)));
  await (await app.other("dave")).cli.run("send", "alice", "Hello, I have just joined the team.");
  await carol.cli.put("/alice/Projects/Budget 2027.xlsx", "x").catch(() => {});
  await cli.run("alerts", "watch", "/alice/Projects/Passwords.csv");
  await bob.cli.run("cat", "/alice/Projects/Passwords.csv");
  bob.cli.start("peer", "--device", "build-server", "--listen", "127.0.0.1:0");
  cli.start("peer", "--device", "laptop", "--listen", "127.0.0.1:0");
}

/** For each screen: its route, and a text that shows that it has loaded. */
const SCREENS = {
  files: ["files/alice/Projects", "Launch plan.pdf"],
  empty: ["files/design", "This folder is empty"],
  missing: ["files/alice/Nothing", "This could not be loaded"],
  search: ["files/alice?q=pdf", "Q3 report.pdf"],
  details: ["files/alice/Projects?item=/alice/Projects/Launch plan.pdf", "1,830,000 bytes"],
  sharing: ["files/alice/Projects?item=/alice/Projects/Website&tab=sharing", "via /alice/Projects"],
  versions: ["files/alice/Projects?item=/alice/Projects/Meeting notes.md&tab=versions", "Version 1"],
  activity: ["files/alice/Projects?item=/alice/Projects/Meeting notes.md&tab=activity", "bob wrote"],
  text: ["files/alice/Projects/Meeting notes.md", "Bob reviews"],
  "shared-with-me": ["shared", "Research"],
  "shared-by-me": ["shared/by-me", "Website"],
  groups: ["groups/design", "Add a member"],
  trash: ["trash", "Old draft.docx"],
  peers: ["peers", "build-server"],
  published: ["published", "autumn customer survey"],
  messages: ["messages/bob", "The date is right"],
  audit: ["audit", "alice shared"],
  security: ["security", "Passwords.csv"],
  cluster: ["cluster", "Metadata members"],
  account: ["account", "This session"],
} as const;

async function inspect(page: Page, mode: Mode, name: string) {
  await expect(page.getByText("Loading…", { exact: true })).toHaveCount(0);
  for (const [colorScheme, width] of looksOf(mode)) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 800 });
    if (process.env.SCREENSHOTS)
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/${mode}/${name}-${colorScheme}-${width}.png` });
    const axe = new AxeBuilder({ page }).setLegacyMode().options({ resultTypes: ["violations"], preload: false });
    const serious = (await axe.analyze()).violations.filter(
      ({ impact }) => impact === "serious" || impact === "critical",
    );
    expect
      .soft(
        serious.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`)),
        `${name} at ${width}`,
      )
      .toEqual([]);
    const overflows = await page.evaluate(() =>
      [...document.querySelectorAll("html, .page, .panel, dialog")].some((it) => it.scrollWidth > it.clientWidth),
    );
    expect.soft(overflows, `${name} at ${width} scrolls sideways`).toBe(false);
  }
  await page.setViewportSize({ width: 1280, height: 800 });
}

test("every screen and dialog is accessible", async ({ page, mode }) => {
  const cluster = new Cluster();
  let app: App | undefined;
  const look = (name: string) => inspect(page, mode, name);
  const dialog = async (name: string, open: Promise<unknown>, close = () => page.keyboard.press("Escape")) => {
    await open;
    await expect(page.getByRole("dialog")).toBeVisible();
    await look(`dialog-${name}`);
    await close();
  };
  try {
    app = new App(await cluster.start(), mode);
    await app.register("alice");
    await populate(app);
    for (const [name, [route, text]] of Object.entries(SCREENS)) {
      await app.open(page, route);
      await expect(page.getByText(text).first()).toBeVisible();
      await look(name);
    }
    await dialog("password", button(page, "Change password").click());
    await page.getByRole("link", { name: "Security" }).click();
    await dialog("expected", button(page, "This was expected").first().click());
    await page.getByRole("link", { name: "View the folder just before" }).first().click();
    await expect(page.getByRole("link", { name: "Passwords.csv" })).toBeVisible();
    await look("past");
    await button(page, "Back to now").click();
    await dialog("folder", button(page, "New folder").click());
    await dialog("as-of", button(page, "View as of").click());
    await dialog("move", choose(page, "Launch plan.pdf", "Move"));
    await choose(page, "Launch plan.pdf", "Move");
    await button(page, "Website").click();
    await button(page, "Move here").click();
    await dialog("effects", expect(page.getByText("will gain access")).toBeVisible());
    await dialog("publish", choose(page, "Finance", "Publish"));
    await dialog("image", page.getByRole("link", { name: "Dashboard.png" }).click());
    await choose(page, "Website", "Share");
    await dialog("fingerprint", button(page, "carol").click());
    await dialog("revoke", button(page, "Revoke access for carol").click());
    await button(page, "Close panel").click();
    await dialog("conflict", upload(page, app.cli.write("Launch plan.pdf", "new")));
    const gate = await holdParts(page, 1);
    await upload(page, app.cli.write("Keynote.mp4", randomBytes(11 << 20)), app.cli.write("Agenda.txt", "agenda"));
    await gate.held;
    await choose(page, "Signed contracts.zip", "Delete");
    await expect(button(page, "Undo")).toBeVisible();
    await page.getByLabel("Select Photos").click();
    await button(page, "Actions for Photos").click();
    await look("selection");
    await page.keyboard.press("Escape");
    await page.getByRole("link", { name: "Transfers", exact: true }).click();
    await look("transfers");
    await button(page, "Cancel Keynote.mp4").click();
    await expect(page.getByText("Cancelled")).toBeVisible();

    // No server sends this on request, so the test supplies the answer.
    const failure = Buffer.from("an entry of /alice is not signed by a writer");
    const message = Buffer.from([
      0,
      0,
      0,
      0,
      failure.length + 2,
      0x1a,
      failure.length,
      ...failure,
      0x80,
      0,
      0,
      0,
      15,
      ...Buffer.from("grpc-status:0\r\n"),
    ]);
    await page.route(
      "**/coffer.v1.FilesService/List",
      (route) => route.fulfill({ contentType: "application/grpc-web+proto", body: message }),
      { times: 1 },
    );
    await app.open(page);
    await expect(page.getByRole("alert")).toContainText("failed verification");
    await app.open(page, "account");
    await expect(page.getByRole("alert")).toContainText("not signed by a writer");
    await look("verification");
    await button(page, "Log out").click();
    await expect(page.getByLabel("User name")).toBeVisible();
    await look("login");
    await button(page, "Create an account").click();
    await look("terms");
    await button(page, "I understand").click();
    await look("register");
  } finally {
    await app?.close();
    await cluster.host.close();
  }
});
