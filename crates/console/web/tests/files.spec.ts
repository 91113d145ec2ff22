import { execFileSync } from "node:child_process";
import { mkdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { TransferService } from "../src/gen/coffer/v1/transfers_pb";
import { quoted, visible } from "../src/lib/format";
import { PASSWORD } from "./support/cluster";
import { button, choose, confirm, downloaded, drop, expect, row, test, tray, upload } from "./support/fixtures";

test("the core flow works by keyboard alone", async ({ app, page }) => {
  const bob = await app.other();
  const keys = page.keyboard;
  const tabTo = async (name: string, key = "Tab") => {
    const target = page
      .getByRole("button", { name, exact: true })
      .or(page.getByLabel(name, { exact: true }))
      .last();
    await expect(target).toBeVisible();
    for (let presses = 0; !(await target.evaluate((it) => it === document.activeElement)); presses++) {
      expect(presses, `${name} is out of reach`).toBeLessThan(40);
      await keys.press(key);
    }
  };
  const enter = async (label: string, text: string) => {
    await expect(page.getByLabel(label, { exact: true })).toBeFocused();
    await keys.type(`${text}\n`);
  };
  await app.open(page);
  await tabTo("New folder");
  await keys.press("Enter");
  await enter("Name", "plans");
  await tabTo("Files");
  await keys.press("Enter");
  await expect(page.getByText("This folder is empty")).toBeVisible();

  await tabTo("Upload");
  const chooser = page.waitForEvent("filechooser");
  await keys.press("Enter");
  await expect(page.getByRole("menuitem", { name: "Upload files" })).toBeFocused();
  await keys.press("Enter");
  await (await chooser).setFiles([app.cli.write("a.txt", "first"), app.cli.write("b.txt", "second")]);
  await expect(page.getByRole("row", { name: /b\.txt/ })).toBeVisible();
  await expect(page.getByRole("row", { name: /a\.txt/ })).toBeVisible();
  await tabTo("Files");
  await keys.press("ArrowDown");
  await keys.press("F2");
  await enter("Name", "c");
  await expect(row(page, "c.txt")).toBeVisible();
  expect(await app.cli.names(`${app.home}/plans`)).toEqual(["a.txt", "c.txt"]);

  await keys.press("Delete");
  await expect(row(page, "c.txt")).toHaveCount(0);
  await keys.press("Control+z");
  await expect(row(page, "c.txt")).toBeVisible();
  await keys.press("End");
  await keys.press("Space");
  await tabTo("Download", "Shift+Tab");
  expect((await downloaded(page, () => keys.press("Enter"))).bytes.toString()).toBe("second");

  await tabTo("Share");
  await keys.press("Enter");
  await tabTo("User or group");
  await enter("User or group", bob.name);
  await expect(page.getByLabel(`Role of ${bob.name}`)).toBeVisible();
  expect(await bob.cli.run("cat", `${app.home}/plans/c.txt`)).toBe("second");
  await keys.press("Escape");
  await keys.press("/");
  await enter("Search files", "A.T");
  await expect(page.getByRole("heading", { name: /Results for/ })).toBeVisible();
  await expect(page.getByRole("grid").getByRole("link")).toHaveText(["a.txt"]);
});

test("odd names mean the same in the console and on the command line", async ({ app, page }) => {
  const names = [
    "100% #1?&=+.txt",
    "<img src=x onerror=alert(1)>",
    "..\\x:y",
    "gpj\u202e.exe",
    " \"quoted' ",
    "two\nlines",
    "日本語 🙂",
    "caf\u00e9",
  ];
  const folder = `${app.home}/a #%2F?b`;
  await app.cli.run("mkdir", folder);
  for (const name of names) await app.cli.put(`${folder}/${name}`, name);
  await app.open(page);
  await page.getByRole("link", { name: "a #%2F?b" }).click();
  await page.reload();
  await expect(page.getByText(`${names.length} items`)).toBeVisible();
  expect((await page.locator(".grid .name").allTextContents()).sort()).toEqual(names.map(visible).sort());
  for (let at = 0; at < names.length; at++) {
    const shown = await page.locator(".grid .name").nth(at).textContent();
    await page.locator(".grid .name").nth(at).click();
    await expect.poll(async () => visible((await page.locator("pre").textContent()) ?? "")).toBe(shown);
    await page.keyboard.press("Escape");
  }
  expect((await downloaded(page, () => choose(page, "日本語 🙂", "Download"))).name).toBe("日本語 🙂");

  await app.open(page);
  await drop(page, ...names.map((name) => app.cli.write(name.normalize("NFD"), name)));
  await expect(tray(page)).toContainText(`${names.length} done`);
  expect(await app.cli.names(app.home)).toEqual([...names, "a #%2F?b"].sort());
  for (const name of names) expect(await app.cli.run("cat", `${app.home}/${name}`)).toBe(name);
});

test("a dropped tree comes back as a zip archive", async ({ app, page }) => {
  for (let at = 0; at < 130; at++)
    app.cli.write(`tree/${at < 120 ? 0 : "deep/er"}/${at}.txt`, `${at}\n`.repeat(at % 7));
  app.cli.write("tree/large", Buffer.alloc(300_000, "large"));
  for (let at = 0; at < 6; at++) app.cli.write(`tree/medium${at}`, Buffer.alloc(100_000, `${at}`));
  mkdirSync(join(app.cli.dir, "tree/empty/inside"), { recursive: true });
  await app.open(page);
  await drop(page, join(app.cli.dir, "tree"));
  await expect(tray(page)).toContainText("138 done", { timeout: 400_000 });
  const run = (...command: [string, ...string[]]) => execFileSync(command[0], command.slice(1), { cwd: app.cli.dir });
  await app.cli.run("get", "-r", `${app.home}/tree`, "copy");
  run("diff", "-r", "tree", "copy");
  const archive = await downloaded(page, () => choose(page, "tree", "Download"));
  expect(archive.name).toBe("tree.zip");
  run("python3", "-m", "zipfile", "-e", archive.path, "unpacked");
  run("diff", "-r", "tree", "unpacked/tree");

  // Select all includes the rows that are not drawn.
  await app.open(page, `files${app.home}/tree/0`);
  await expect(page.getByText("120 items", { exact: true })).toBeVisible();
  expect(await page.getByRole("row").count()).toBeLessThan(60);
  await page.getByLabel("Select all").check();
  await page.getByLabel("Select 0.txt").click();
  run("python3", "-m", "zipfile", "-e", (await downloaded(page, () => button(page, "Download").click())).path, "some");
  expect(run("ls", "some").toString().trim().split("\n")).toHaveLength(119);
  expect(readFileSync(join(app.cli.dir, "some/99.txt"), "utf8")).toBe("99\n");
});

test("a name conflict is skipped, kept or replaced, once or for all", async ({ app, page }) => {
  const names = ["a.txt", "b.txt", "c.txt"];
  for (const name of names) await app.cli.put(`${app.home}/${name}`, "old");
  const local = names.map((name) => app.cli.write(name, "new"));
  const contents = () => app.cli.run("cat", ...names.map((name) => `${app.home}/${name}`));
  await app.open(page);
  await upload(page, ...local.slice(0, 1));
  await confirm(page, "Skip");
  await expect(tray(page)).toContainText("1 skipped");
  await upload(page, ...local.slice(0, 1));
  await confirm(page, "Keep both");
  await expect(row(page, "a (2).txt")).toBeVisible();
  expect(await contents()).toBe("oldoldold");
  await upload(page, ...local);
  await page.getByLabel("Do this for all").check();
  await confirm(page, "Replace");
  await expect(tray(page)).toContainText("4 done");
  expect(await contents()).toBe("newnewnew");

  await choose(page, "b.txt", "Rename");
  await page.getByLabel("Name", { exact: true }).fill("c.txt");
  await button(page, "Rename").click();
  await expect(page.getByRole("dialog")).toContainText("already exists");
  expect(await app.cli.names(app.home)).toEqual(["a (2).txt", ...names]);
});

test("versions, the past and the trash bring content back", async ({ app, page }) => {
  const [folder, file] = [`${app.home}/work`, `${app.home}/work/plan.txt`];
  await app.cli.run("mkdir", folder);
  await app.cli.put(file, "one");
  await app.cli.put(file, "two");
  await app.cli.put(`${folder}/gone.txt`, "gone");
  const { revision } = JSON.parse(await app.cli.run("--json", "status"));
  await app.cli.run("rm", `${folder}/gone.txt`);
  await app.cli.put(`${folder}/new.txt`, "new");

  await app.open(page, `files${folder}`);
  await choose(page, "plan.txt", "Versions");
  await expect(page.locator(".timeline li").first()).toContainText(app.name);
  await button(page, "Preview Version 1").click();
  await expect(page.locator("pre")).toHaveText("one");
  await page.keyboard.press("Escape");
  await button(page, "Restore Version 1").click();
  await expect(page.getByText("from version 1")).toBeVisible();
  expect(await app.cli.run("cat", file)).toBe("one");

  await app.open(page, `files${folder}?rev=${revision}`);
  await expect(page.getByRole("grid").getByRole("link")).toHaveText(["gone.txt", "plan.txt"]);
  await expect(button(page, "Upload")).toHaveCount(0);
  expect((await downloaded(page, () => choose(page, "plan.txt", "Download"))).bytes.toString()).toBe("two");
  await button(page, "Restore this folder").click();
  await expect(page.getByRole("dialog")).toContainText(
    /1 item will come back.*1 item will get.*1 item will move.*new\.txt/,
  );
  expect(await app.cli.names(folder)).toEqual(["new.txt", "plan.txt"]);
  await confirm(page, "Restore");
  await expect(button(page, "Undo")).toBeVisible();
  // Undo is held back until there is later work, which it keeps.
  let later: Promise<void> | undefined;
  await page.route("**/Restore", async (route) => {
    later ??= (async () => {
      expect(await app.cli.run("cat", file, `${folder}/gone.txt`)).toBe("twogone");
      await app.cli.put(`${folder}/later.txt`, "later");
    })();
    await later;
    await route.continue();
  });
  await button(page, "Undo").click();
  await expect(page.getByText(/^Undid/)).toBeVisible();
  expect(await app.cli.names(folder)).toEqual(["later.txt", "new.txt", "plan.txt"]);

  await app.cli.put(`${folder}/new.txt`, "newer");
  await app.cli.run("mv", file, `${folder}/gone.txt`);
  await app.cli.run("rm", `${folder}/new.txt`);
  await app.open(page, "trash");
  await expect(row(page, "new.txt").first()).toContainText(`by ${app.name}`);
  await button(page, "Restore new.txt").first().click();
  await expect(page.getByText(/^Restored/)).toBeVisible();
  expect(await app.cli.run("cat", `${folder}/new.txt`)).toBe("newer");

  // A deleted folder is listed and restored although its name is in use.
  await app.cli.run("rm", "-r", folder);
  await app.cli.run("mkdir", folder);
  await page.reload();
  await expect(row(page, "work")).toContainText("Name in use");
  await button(page, "Restore work").click();
  await expect(page.getByRole("dialog")).toContainText(`Another item is at ${quoted(folder)}`);
  expect(await app.cli.names(folder)).toEqual([]);
  await confirm(page, "Replace");
  await expect(page.getByText(/^Restored/)).toBeVisible();
  expect(await app.cli.names(folder)).toEqual(["gone.txt", "later.txt", "new.txt"]);
  await button(page, "Restore work").click();
  await confirm(page, "Keep both");
  await expect(row(page, "work")).toHaveCount(0);
  expect(await app.cli.names(app.home)).toEqual(["work", "work (2)"]);

  await app.cli.run("rm", "-r", folder);
  await page.reload();
  await button(page, "Empty trash").click();
  await expect(page.getByRole("dialog")).toBeVisible();
  const rows = await page.locator("tbody tr").count();
  await expect(page.getByRole("dialog")).toContainText(new RegExp(`^Empty the trash.${rows} items? \\([1-9].*B\\)`));
  await page.getByLabel("Your password").fill(PASSWORD);
  await confirm(page, "Empty trash");
  expect(await app.cli.run("purge", "--list")).toContain(app.home);
  await button(page, "Keep them").click();
  await expect(button(page, "Keep them")).toHaveCount(0);
  expect(await app.cli.run("purge", "--list")).not.toContain(app.home);
});

test("scripts in stored files never run", async ({ app, page, context }) => {
  const script = "<script>sessionStorage.setItem('ran', 1); new BroadcastChannel('ran').postMessage(1)</script>";
  const svg = `<svg xmlns="http://www.w3.org/2000/svg">${script}</svg>`;
  const files = { "a.html": script, "b.svg": svg, "c.png": svg, "d.pdf": script };
  for (const [name, content] of Object.entries(files)) await app.cli.put(`${app.home}/${name}`, content);
  await app.open(page);
  const ran: unknown[] = [];
  await page.exposeFunction("ran", () => ran.push(1));
  await page.evaluate("new BroadcastChannel('ran').onmessage = () => ran()");
  await page.getByRole("link", { name: "a.html" }).click();
  await expect(page.locator("pre")).toHaveText(script);
  await page.keyboard.press("ArrowRight");
  await expect(page.locator("pre")).toHaveText(svg);
  await page.keyboard.press("ArrowRight");
  await expect(page.getByText("No preview")).toBeVisible();
  await page.keyboard.press("ArrowRight");
  await expect(page.locator("iframe")).toHaveAttribute("src", /^\/content\//);

  const types = [];
  for (const name of Object.keys(files)) {
    const { url } = await app.server
      .client(TransferService, app.token)
      .createDownload({ paths: [`${app.home}/${name}`], inline: true });
    const { headers } = await app.server.fetch(url);
    expect(headers).toMatchObject({
      "content-security-policy": "sandbox; default-src 'none'",
      "x-content-type-options": "nosniff",
    });
    types.push(`${headers["content-disposition"]?.split(";")[0]} ${headers["content-type"]}`);
    // An attachment ends the navigation.
    await (await context.newPage()).goto(app.server.origin + url).catch(() => {});
  }
  expect(types).toEqual([
    "attachment application/octet-stream",
    "attachment application/octet-stream",
    "inline image/png",
    "inline application/pdf",
  ]);
  expect([...ran, await page.evaluate("sessionStorage.ran")]).toEqual([undefined]);
});
