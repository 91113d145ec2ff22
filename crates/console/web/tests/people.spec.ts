import { mkdirSync } from "node:fs";
import { dirname, join } from "node:path";
import { quoted } from "../src/lib/format";
import { button, choose, confirm, downloaded, drop, expect, row, test, tray, upload } from "./support/fixtures";

test("a folder is shared, moved into, restricted and revoked", async ({ app, page }) => {
  const bob = await app.other();
  const folder = `${app.home}/team`;
  await app.cli.run("mkdir", folder);
  await app.cli.put(`${app.home}/note`, "note");
  await app.open(page);
  await choose(page, "team", "Share");
  await page.getByLabel("User or group").fill(app.name);
  await button(page, "Share").click();
  await expect(page.getByRole("alert")).toContainText(`already belongs to ${app.name}`);
  await page.getByLabel("User or group").fill(` ${bob.name.toUpperCase()}`);
  await page.getByLabel("Until").fill("2099-01-31");
  await button(page, "Share").click();
  await expect(page.getByText("until 31 Jan 2099")).toBeVisible();
  await expect(bob.cli.put(`${folder}/x`, "x")).rejects.toMatchObject({ code: 6 });
  const changed = page.waitForResponse("**/Share");
  await page.getByLabel(`Role of ${bob.name}`).selectOption("Can edit");
  await changed;
  await bob.cli.put(`${folder}/x`, "x");
  // Sharing again keeps the expiry.
  await page.getByLabel("User or group").fill(bob.name);
  await page.getByRole("combobox", { name: "Role", exact: true }).selectOption("Can manage");
  await button(page, "Share").click();
  await expect(page.getByLabel(`Role of ${bob.name}`).locator(":checked")).toHaveText("Can manage");
  await expect(page.getByText("until 31 Jan 2099")).toBeVisible();
  await button(page, bob.name).click();
  await expect(page.getByRole("dialog")).toContainText((await bob.cli.run("fingerprint")).trim());
  await confirm(page, "Close");

  await choose(page, "note", "Move");
  await page.getByRole("dialog").getByRole("button", { name: "team" }).click();
  await button(page, "Move here").click();
  await expect(page.getByRole("dialog")).toContainText(`${bob.name} will gain access to ${quoted("note")}.`);
  expect(await app.cli.names(folder)).toEqual(["x"]);
  await confirm(page, "Move");
  await expect(row(page, "note")).toHaveCount(0);
  expect(await bob.cli.run("cat", `${folder}/note`)).toBe("note");
  await app.open(page, `files${folder}?item=${folder}/note&tab=sharing`);
  await expect(page.getByText(`via ${folder}`)).toBeVisible();
  await page.getByLabel("Restrict").click();
  await expect(page.getByText(`via ${folder}`)).toHaveCount(0);
  await expect(page.getByRole("checkbox", { name: "Restrict" })).toBeChecked();
  await expect(bob.cli.run("cat", `${folder}/note`)).rejects.toMatchObject({ code: 6 });
  await expect(row(page, "note").getByRole("img", { name: "Restricted" })).toBeVisible();
  await page.getByRole("checkbox", { name: "Restrict" }).click();
  await expect(page.getByRole("dialog")).toContainText(`${bob.name} will gain access`);
  await confirm(page, "Cancel");
  await expect(page.getByRole("checkbox", { name: "Restrict" })).toBeChecked();

  await app.open(page, "shared/by-me");
  await row(page, "team").filter({ hasText: bob.name }).getByRole("link", { name: "Manage" }).click();
  await button(page, `Revoke access for ${bob.name}`).click();
  await expect(page.getByRole("dialog")).toContainText("Copies that they have downloaded remain");
  await confirm(page, "Revoke");
  await expect(bob.cli.run("cat", `${folder}/x`)).rejects.toThrow();

  await app.open(page, "audit");
  await expect(page.locator("summary").first()).toContainText(
    new RegExp(`${app.name} revoked access to ${folder} for ${bob.name}`),
  );
  await page.getByLabel("Denied or failed only").check();
  await expect(
    page
      .locator("summary")
      .filter({ hasText: `${bob.name} could not` })
      .first(),
  ).toContainText("Denied");
  await expect(page.locator("summary").filter({ hasText: "revoked" })).toHaveCount(0);
});

test("restricted content reaches no other user without a question", async ({ app, page }) => {
  const bob = await app.other();
  const [folder, hr] = [`${app.home}/p`, `${app.home}/p/hr`];
  for (const name of ["p/a.txt", "p/hr/z.txt", "p/open/keep"]) app.cli.write(name, name);
  await app.cli.run("put", "-r", "p", folder);
  await app.cli.run("share", folder, bob.name);
  await app.cli.run("share", hr, "--restricted", "yes");
  const dialog = page.getByRole("dialog");
  const gains = (name: string) => `${bob.name} will gain access to ${quoted(name)}.`;

  // Only the second of the selected results changes its readers.
  await app.open(page, `files${folder}?q=.txt`);
  await expect(page.getByText("2 items", { exact: true })).toBeVisible();
  await page.getByLabel("Select all").check();
  for (const action of ["Copy", "Move"]) {
    await button(page, action).click();
    await dialog.getByRole("button", { name: "open" }).click();
    await button(page, `${action} here`).click();
    await expect(dialog).toContainText(gains("z.txt"));
    await confirm(page, "Cancel");
  }
  await button(page, "Clear selection").click();
  await choose(page, "z.txt", "Send");
  await page.getByLabel("User or group").fill(bob.name);
  await page.keyboard.press("Enter");
  await expect(dialog.last().getByRole("listitem")).toHaveText([`${hr}/z.txt`]);
  await dialog.last().getByRole("button", { name: "Cancel" }).click();
  await expect(dialog).toHaveCount(0);
  expect(await bob.cli.run("inbox", "--from", app.name)).toBe("");
  expect(await app.cli.names(`${folder}/open`)).toEqual(["keep"]);

  const { revision } = JSON.parse(await app.cli.run("--json", "status"));
  await app.cli.run("mv", `${folder}/a.txt`, `${hr}/a.txt`);
  await app.open(page, `files${folder}?rev=${revision}`);
  await button(page, "Restore this folder").click();
  await expect(dialog).toContainText(gains("a.txt"));
  await expect(dialog).not.toContainText("trash");
  await confirm(page, "Cancel");

  // The folder is renamed, and later deleted, after the drop and before its first write arrives.
  const local = dirname(app.cli.write("tree/secret", "secret"));
  mkdirSync(join(local, "empty"));
  for (const [from, change, outcome] of [
    [hr, ["mv", hr, `${hr}2`], "2 done"],
    [`${hr}2`, ["rm", "-r", `${hr}2`], "2 failed"],
  ] as const) {
    await app.open(page, `files${from}`);
    let changed: Promise<string> | undefined;
    await page.route(/\/(Put|MakeDirectory)$/, async (route) => {
      changed ??= app.cli.run(...change);
      await changed;
      await route.continue();
    });
    await drop(page, local);
    await expect(tray(page)).toContainText(outcome);
    expect(await app.cli.names(folder)).toEqual(from === hr ? ["hr2", "open"] : ["open"]);
  }

  // A file from the deleted folder does not go into an unrestricted one that has taken the name.
  await app.cli.run("restore", `${hr}2`);
  await app.cli.run("rm", `${hr}2/z.txt`);
  await app.cli.run("rm", "-r", `${hr}2`);
  await app.cli.run("mkdir", `${hr}2`);
  await app.open(page, "trash");
  await button(page, "Restore z.txt").click();
  await expect(dialog).toContainText("choose another folder");
  await confirm(page, "Restore here");
  await expect(row(page, "z.txt")).toHaveCount(0);
  expect(await app.cli.names(app.home)).toContain("z.txt");
  expect(await app.cli.names(`${hr}2`)).toEqual([]);
});

test("a guest has the rights of the share, through a rename and until it is revoked", async ({ app, page }) => {
  const bob = await app.other();
  const folder = `/${bob.name}/docs`;
  await bob.cli.run("mkdir", "-p", `${folder}/private`);
  await bob.cli.put(`${folder}/a.txt`, "from bob");
  await bob.cli.put(`${folder}/private/secret`, "secret");
  await bob.cli.run("share", folder, app.name);
  await bob.cli.run("share", `${folder}/private`, "--restricted", "yes");
  await app.open(page, `files${folder}/a.txt`);
  await expect(page.locator("pre")).toHaveText("from bob");
  await page.keyboard.press("Escape");
  await expect(button(page, "Upload")).toHaveCount(0);
  await page.getByRole("link", { name: bob.name }).click();
  const archive = (await downloaded(page, () => choose(page, "docs", "Download"))).bytes.toString();
  expect(archive).toContain('"docs/private": no access');
  expect(archive).toContain("from bob");

  await bob.cli.run("mv", folder, `${folder}2`);
  await bob.cli.run("share", `${folder}2`, app.name, "--role", "writer");
  await app.open(page, "shared");
  await expect(row(page, "docs2")).toContainText("Can edit");
  await page.getByRole("link", { name: "docs2" }).click();
  await upload(page, app.cli.write("reply", "from alice"));
  await expect(row(page, "reply")).toBeVisible();
  expect(await bob.cli.run("cat", `${folder}2/reply`)).toBe("from alice");
  await bob.cli.run("unshare", `${folder}2`, app.name);
  await page.reload();
  await expect(page.getByText("This could not be loaded")).toBeVisible();
});

test("a group gets members and files", async ({ app, page }) => {
  const [bob, group] = [await app.other(), `${app.name}-design`];
  await app.open(page, "groups");
  await button(page, "New group").click();
  await page.getByLabel("Name", { exact: true }).fill(group);
  await confirm(page, "Create");
  await page.getByLabel("Add a member").fill(bob.name);
  await button(page, "Add").click();
  await expect(page.getByLabel(`Role of ${bob.name}`)).toBeVisible();
  await page.getByRole("link", { name: "Open files" }).click();
  await upload(page, app.cli.write("logo", "logo"));
  await expect(row(page, "logo")).toBeVisible();
  await bob.cli.run("rm", `/${group}/logo`);
  await app.open(page, `trash/${group}`);
  await expect(row(page, "logo")).toContainText(`by ${bob.name}`);
  await button(page, "Restore logo").click();
  await expect(page.getByText("The trash is empty")).toBeVisible();
  expect(await bob.cli.run("cat", `/${group}/logo`)).toBe("logo");

  await app.open(page, `messages/${group}`);
  await page.getByLabel(`Message to ${group}`).fill("welcome");
  await button(page, "Send").click();
  await expect(page.locator(".bubble")).toHaveText(["welcome"]);
  expect(await bob.cli.run("inbox", "--from", app.name)).toContain("welcome");
  await app.open(page, `groups/${group}`);
  await button(page, `Remove ${bob.name}`).click();
  await confirm(page, "Remove");
  await expect(bob.cli.run("cat", `/${group}/logo`)).rejects.toThrow();
});

test("a stranger's first message is a request, and peers and publications appear", async ({ app, page }) => {
  const bob = await app.other();
  await app.cli.put(`${app.home}/map.txt`, "the map");
  await app.open(page, "messages");
  await expect(page.getByText("No messages yet")).toBeVisible();
  await bob.cli.run("send", app.name, "<b>hello</b>");
  await bob.cli.run("send", app.name, bob.cli.write("photo.jpg", "pixels"));
  await page.getByRole("link", { name: `${bob.name} 2 messages` }).click();
  await expect(page.locator(".bubble").first()).toHaveText("<b>hello</b>");
  expect(await downloaded(page, () => button(page, "Download photo.jpg").click())).toMatchObject({
    name: "photo.jpg",
    bytes: Buffer.from("pixels"),
  });
  await button(page, "Accept").click();
  await expect(page.getByRole("heading", { name: "Requests" })).toHaveCount(0);
  expect(await app.cli.run("inbox", "--from", bob.name)).not.toContain("hello");
  await page.getByLabel(`Message to ${bob.name}`).fill("hello back");
  await page.keyboard.press("Enter");
  await expect(page.locator(".own")).toContainText("hello back");
  await button(page, "Attach a file").click();
  await confirm(page, "map.txt");
  await expect(page.locator(".own")).toHaveCount(2);
  expect(await bob.cli.run("inbox")).toMatch(/hello back[\s\S]*map\.txt/);

  await page.getByRole("link", { name: "Peers" }).click();
  await expect(page.getByText("No peers are online")).toBeVisible();
  const peer = bob.cli.start("peer", "--device", "workstation", "--listen", "127.0.0.1:0");
  await expect(page.getByRole("listitem")).toContainText([`workstation${bob.name}`]);
  await peer.stop();
  await expect(page.getByText("No peers are online")).toBeVisible();

  await page.getByRole("link", { name: "Files", exact: true }).click();
  await choose(page, "map.txt", "Publish");
  await expect(page.getByRole("dialog").getByRole("listitem")).toHaveText([
    `${app.home}/public`,
    `${app.home}/public/map.txt`,
  ]);
  await page.getByLabel("Description").fill(`treasure of ${app.name}`);
  await confirm(page, "Publish");
  expect(await bob.cli.run("cat", `${app.home}/public/map.txt`)).toBe("the map");
  await bob.cli.put(`/${bob.name}/key.txt`, "the key");
  await bob.cli.run("publish", "--yes", `/${bob.name}/key.txt`, "--description", `treasure of ${app.name}`);
  await app.open(page, `published?words=treasure+${app.name}`);
  expect((await downloaded(page, () => button(page, "Download key.txt").click())).bytes.toString()).toBe("the key");
  await button(page, "Unpublish map.txt").click();
  await confirm(page, "Unpublish");
  expect(await bob.cli.run("search", "treasure", app.name)).not.toContain("map.txt");
});
