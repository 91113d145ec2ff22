// The large cases. Each prints its figures, and fails if it misses a limit.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import type { Readable, Writable } from "node:stream";
import { TransferService } from "../src/gen/coffer/v1/transfers_pb";
import { chromium } from "./support/cluster";
import { type App, button, drop, expect, test, tray } from "./support/fixtures";

const BYTES = Number(process.env.BENCH_BYTES ?? 5e9);

function shell(app: App, script: string) {
  return execFileSync("sh", ["-ec", script], { cwd: app.cli.dir, maxBuffer: 1 << 28 })
    .toString()
    .trim();
}

async function seconds(work: () => Promise<unknown>) {
  const start = performance.now();
  await work();
  return (performance.now() - start) / 1000;
}

/** Chromium over bare CDP, because Playwright keeps the bodies of requests in the tab. */
function launch(profile: string) {
  const flags = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
    `--user-data-dir=${profile}`,
  ];
  const child = spawn(chromium() ?? "chromium", [...flags, ...(process.getuid?.() === 0 ? ["--no-sandbox"] : [])], {
    stdio: ["ignore", "ignore", "pipe", "pipe", "pipe"],
  });
  // All of its processes share this pipe, so it closes when the last one has stopped writing to the profile.
  child.stderr?.resume();
  const closed = once(child, "close");
  const waiting: ((result: never) => void)[] = [];
  let text = "";
  (child.stdio[4] as Readable).on("data", (more) => {
    const messages = (text + more).split("\0");
    text = messages.pop() ?? "";
    for (const { id, result } of messages.map((it) => JSON.parse(it))) waiting[id]?.(result as never);
  });
  const call = <T>(method: string, params = {}, sessionId?: string) =>
    new Promise<T>((resolve) =>
      (child.stdio[3] as Writable).write(
        `${JSON.stringify({ id: waiting.push(resolve) - 1, method, params, sessionId })}\0`,
      ),
    );
  return { call, closed };
}

test("a 5 GB file goes up and down", async ({ app, cluster }) => {
  shell(app, `head -c ${BYTES} /dev/urandom > large; mkdir downloads`);
  const [hash] = shell(app, "sha256sum large").split(" ");
  const stored = () => Number(shell(app, `du -sbc ${cluster.dir} | tail -1 | cut -f1`));
  const { call, closed } = launch(join(app.cli.dir, "profile"));
  try {
    app.console?.child.stdin?.write("\n");
    const { targetId } = await call<{ targetId: string }>("Target.createTarget", {
      url: await app.console?.printed(/http:\S+/, 2),
    });
    const { sessionId } = await call<{ sessionId: string }>("Target.attachToTarget", { targetId, flatten: true });
    await call("Browser.setDownloadBehavior", { behavior: "allow", downloadPath: join(app.cli.dir, "downloads") });
    const run = async (expression: string) =>
      (await call<{ result?: { value: string } } | undefined>("Runtime.evaluate", { expression }, sessionId))?.result
        ?.value;
    const shown = (text: string) =>
      expect.poll(() => run("document.body.innerText"), { timeout: 1_800_000, intervals: [250] }).toContain(text);
    await shown("Drop files");
    const before = stored();
    const up = await seconds(async () => {
      const data = { items: [], files: [join(app.cli.dir, "large")], dragOperationsMask: 1 };
      for (const type of ["dragEnter", "dragOver", "drop"])
        await call("Input.dispatchDragEvent", { type, x: 400, y: 300, data }, sessionId);
      await shown("1 done");
    });
    const growth = (stored() - before) / BYTES;
    await shown("1 item");
    await run(`document.querySelector('[aria-label="Select large"]').click()`);
    await shown("1 selected");
    const down = await seconds(async () => {
      await run(`document.querySelector('.selection button').click()`);
      await shown("2 done");
      await expect.poll(() => existsSync(join(app.cli.dir, "downloads/large"))).toBe(true);
    });
    const { processInfo } = await call<{ processInfo: { type: string; id: number }[] }>("SystemInfo.getProcessInfo");
    const peak = (pid?: number) =>
      Number(readFileSync(`/proc/${pid}/status`, "utf8").match(/VmHWM:\s+(\d+)/)?.[1]) * 1024;
    const tab = Math.max(...processInfo.filter(({ type }) => type === "renderer").map(({ id }) => peak(id)));
    expect(shell(app, "sha256sum downloads/large; rm downloads/large")).toContain(hash);
    const get = await seconds(() => app.cli.run("get", `${app.home}/large`, "downloads/large"));
    expect(shell(app, "sha256sum downloads/large; rm downloads/large")).toContain(hash);

    const { url } = await app.server
      .client(TransferService, app.token)
      .createDownload({ paths: [`${app.home}/large`] });
    const tail = await app.server.fetch(url, { range: `bytes=${BYTES - 100}-` });
    expect(tail.body.toString("base64")).toBe(shell(app, "tail -c 100 large | base64 -w0"));
    const consoleBytes = peak(app.console?.child.pid);
    await app.cli.put(`${app.home}/small`, "after 4 GiB");
    const archive = await app.server.client(TransferService, app.token).createDownload({ paths: [app.home] });
    expect(
      shell(
        app,
        `curl -sSf --noproxy '*' -o all.zip ${app.server.origin}${archive.url}; unzip -tq all.zip; rm all.zip`,
      ),
    ).toContain("No errors");
    const put = await seconds(() => app.cli.run("put", "large", `${app.home}/ceiling`));
    const rate = (time: number) => Math.round(BYTES / time / 2 ** 20);
    console.log(`upload ${rate(up)} MiB/s (put: ${rate(put)}), download ${rate(down)} MiB/s (get: ${rate(get)})`);
    console.log(
      `peak memory: tab ${Math.round(tab / 1e6)} MB, coffer console ${Math.round(consoleBytes / 1e6)} MB; the cluster grew by ${growth.toFixed(2)} times the file`,
    );
    expect(tab).toBeLessThan(300e6);
    expect(growth).toBeLessThan(3.1);
  } finally {
    await Promise.all([closed, call("Browser.close")]);
  }
});

test("1,001 dropped files arrive", async ({ app, page }) => {
  for (let at = 0; at < 1001; at++) app.cli.write(`tree/${at % 3}/${at % 7}/${at}.txt`, `${at}`);
  mkdirSync(join(app.cli.dir, "tree/empty"));
  await app.open(page);
  const up = await seconds(async () => {
    await drop(page, join(app.cli.dir, "tree"));
    await expect(tray(page)).toContainText("1,002 done", { timeout: 600_000 });
  });
  await app.cli.run("get", "-r", `${app.home}/tree`, "copy");
  shell(app, "diff -r tree copy");
  const put = await seconds(() => app.cli.run("put", "-r", "tree", `${app.home}/ceiling`));
  console.log(`small files: ${Math.round(1001 / up)} files/s (put -r: ${Math.round(1001 / put)})`);
});

test("a folder of 100,000 entries is listed, scrolled and archived", async ({ app, page }) => {
  for (let at = 0; at < 100_000; at++) app.cli.write(`many/file-${at}.txt`, `${at}`);
  await app.cli.run("put", "-r", "many", `${app.home}/many`);
  await app.open(page);
  const link = page.getByRole("link", { name: "many" });
  await expect(link).toBeVisible();
  const [first = 0, all = 0] = await link.evaluate(async (element: HTMLElement) => {
    const start = performance.now();
    const until = async (selector: string, text: RegExp) => {
      while (!text.test(document.querySelector(selector)?.textContent ?? "")) await new Promise(requestAnimationFrame);
      return performance.now() - start;
    };
    element.click();
    return [await until(".grid .name", /^file-/), await until(".summary", /^100,000 items/)];
  });
  const frames = await page.getByRole("grid").evaluate(async (grid) => {
    const times = [];
    for (let frame = 0, last = await new Promise<number>(requestAnimationFrame); frame < 600; frame++) {
      grid.scrollTop += frame % 100 === 0 ? 500_000 : 120;
      const now = await new Promise<number>(requestAnimationFrame);
      times.push(now - last);
      last = now;
    }
    return times.sort((a, b) => a - b);
  });
  await page.getByLabel("Select all").check();
  await expect(page.getByText("100,000 selected")).toBeVisible();
  await page.getByRole("grid").press("End");
  await expect(page.getByRole("link", { name: "file-99999.txt" })).toBeInViewport();
  const ls = await seconds(() => app.cli.run("ls", "-l", `${app.home}/many`));
  console.log(`first rows ${Math.round(first)} ms, all rows ${(all / 1000).toFixed(1)} s (ls -l: ${ls.toFixed(1)} s)`);
  console.log(`frames while scrolling: median ${frames[300]?.toFixed(0)} ms, p99 ${frames[594]?.toFixed(0)} ms`);

  let path = "";
  const zip = await seconds(async () => {
    const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Download").click()]);
    path = await download.path();
  });
  expect(shell(app, `unzip -tq ${path}; unzip -Z1 ${path} | grep -c txt`)).toMatch(/No errors.*\n100000$/);
  const get = await seconds(() => app.cli.run("get", "-r", `${app.home}/many`, "copy"));
  console.log(`zip archive: ${Math.round(1e5 / zip)} files/s (get -r: ${Math.round(1e5 / get)})`);
  expect(first).toBeLessThan(1000);
});
