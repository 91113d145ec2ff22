import { readFileSync } from "node:fs";
import type { Page } from "@playwright/test";
import { PASSWORD } from "./support/cluster";
import { button, confirm, expect, row, test, upload } from "./support/fixtures";

async function setPassword(page: Page, password: string) {
  await page.getByLabel("New password").fill(password);
  await page.getByLabel("Repeat the password").fill(password);
}

async function confirmCode(page: Page) {
  await expect(page.getByRole("heading", { name: "Write down your recovery code" })).toBeVisible();
  const code = await page.locator("code").innerText();
  await button(page, "I have written it down").click();
  await page.getByLabel("Recovery code").fill("something else");
  await button(page, "Continue").click();
  await expect(page.getByRole("alert")).toContainText("not the code");
  await page.getByLabel("Recovery code").fill(code.toLowerCase());
  await button(page, "Continue").click();
  return code;
}

async function register(page: Page, name: string) {
  await button(page, "Create an account").click();
  const manual = readFileSync("../../../docs/console.md", "utf8").replace(/[*`]/g, "").replace(/\s+/g, " ");
  for (const term of await page.getByRole("listitem").allInnerTexts()) expect(manual).toContain(term);
  await button(page, "I understand").click();
  await page.getByLabel("User name").fill(name);
  await setPassword(page, PASSWORD);
  await button(page, "Create account").click();
  return confirmCode(page);
}

test("a new user registers, changes the password and recovers the account", async ({ guest, page, mode }) => {
  const name = `carol-${mode}`;
  await page.goto(await guest.serve());
  const badge = page.getByText(mode === "local" ? "End-to-end encrypted" : "This gateway can read your files");
  await expect(badge).toBeVisible();
  const code = await register(page, name);
  await upload(page, guest.cli.write("first", "first"));
  await expect(row(page, "first")).toBeVisible();
  await expect(badge).toBeVisible();
  if (mode === "gateway") await guest.cli.run("login", name);
  expect(await guest.cli.run("cat", `/${name}/first`)).toBe("first");
  if (mode === "gateway") await guest.cli.run("logout");

  const laptop = guest.machine();
  await laptop.run("login", name);
  await page.getByRole("link", { name: /^Account/ }).click();
  await expect(page.getByText((await laptop.run("fingerprint")).trim())).toBeVisible();
  const revoked = page.waitForResponse("**/EndSession");
  await button(page, "Revoke").click();
  await revoked;
  await expect(laptop.run("ls", `/${name}`)).rejects.toMatchObject({ code: 8 });
  await button(page, "Change password").click();
  await page.getByLabel("Current password").fill(PASSWORD);
  await setPassword(page, "soon forgotten");
  await confirm(page, "Change password");
  await button(page, "Log out").click();

  await page.getByLabel("User name").fill(name);
  await button(page, "Continue").click();
  await page.getByLabel("Password").fill(PASSWORD);
  await button(page, "Log in").click();
  await expect(page.getByRole("alert")).toContainText("Wrong user name or password");
  await button(page, "Forgot your password?").click();
  await page.getByLabel("Recovery code").fill(code);
  await setPassword(page, PASSWORD);
  await button(page, "Set password").click();
  expect(await confirmCode(page)).not.toBe(code);
  await expect(row(page, "first")).toBeVisible();
  await laptop.run("login", name);
});

test("each way to run it sends a user to the right place", async ({ guest, page, mode, cluster }) => {
  if (mode === "local") {
    // `coffer dev` alone is enough. Its link has a short life, so this is a new cluster.
    const host = guest.machine();
    await page.goto(await host.start("dev", "--listen", "127.0.0.1:0").printed(/http:\S+open\S+/));
    await register(page, "dana");
    await upload(page, host.write("first", "first"));
    await expect(row(page, "first")).toBeVisible();
    return;
  }
  await page.goto(`https://${cluster.address}`);
  await page.getByLabel("User name").fill((await guest.other()).name);
  await button(page, "Continue").click();
  await expect(page.getByText("Never enter its password")).toBeVisible();
  await expect(page.getByLabel("Password")).toHaveCount(0);
});
