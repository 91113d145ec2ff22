import { randomBytes } from "node:crypto";
import { Code } from "@connectrpc/connect";
import { reasonOf } from "../src/api/errors";
import { AccountService } from "../src/gen/coffer/v1/account_pb";
import { AuditService } from "../src/gen/coffer/v1/audit_pb";
import { FilesService } from "../src/gen/coffer/v1/files_pb";
import { PeersService } from "../src/gen/coffer/v1/peers_pb";
import { PermissionsService } from "../src/gen/coffer/v1/permissions_pb";
import { Transfer_State, TransferService } from "../src/gen/coffer/v1/transfers_pb";
import { PASSWORD } from "./support/cluster";
import { expect, test } from "./support/fixtures";

const EMPTY_MESSAGE = new Uint8Array(5);
const reason = (call: Promise<unknown>) => call.then(() => "succeeded", reasonOf);

test("no call works without the right token, host and origin", async ({ app, mode }) => {
  const { server, token } = app;
  const headers = { "content-type": "application/grpc-web+proto", origin: server.origin };
  const open = mode === "local" ? [] : ["Register", "Login", "Recover", "GetLoginOptions", "OpenConsole"];
  const forged = token.slice(0, -1) + (token.endsWith("0") ? "1" : "0");
  const services = [AccountService, FilesService, PermissionsService, TransferService, PeersService, AuditService];
  const paths = services.flatMap((it) =>
    it.methods.filter(({ name }) => !open.includes(name)).map(({ name }) => `/${it.typeName}/${name}`),
  );
  if (mode === "local") paths.push("/coffer.v1.ClusterService/GetHealth");
  for (const path of paths) {
    for (const credentials of [{}, { authorization: `Bearer ${forged}` }] as Record<string, string>[]) {
      const status = Number(
        (await server.fetch(path, { ...headers, ...credentials }, EMPTY_MESSAGE)).headers["grpc-status"],
      );
      // The others are for peers and administrators, and are not served locally.
      const isForOthers = /Heartbeat|Sources|CheckSessions|Notify|Expect|Watched|Unwatch|ReportFinding/.test(path);
      if (isForOthers) expect(status, path).toBeGreaterThan(0);
      else expect(status, path).toBe(Code.Unauthenticated);
    }
  }
  const index = await server.fetch("/");
  expect(index.headers["content-security-policy"]).toContain("default-src 'none'");
  expect((await server.fetch("/", { "if-none-match": index.headers.etag ?? "" })).status).toBe(304);
  const call = (changes: Record<string, string>) =>
    server.fetch(
      "/coffer.v1.AccountService/GetAccount",
      { ...headers, authorization: `Bearer ${token}`, ...changes },
      EMPTY_MESSAGE,
    );
  expect((await call({})).body.toString()).toContain(app.name);
  const foreign = await call({ origin: "https://other.example" });
  expect(foreign.headers["access-control-allow-origin"]).toBeUndefined();
  if (mode === "gateway") {
    const { name, code } = await app.other();
    expect(await reason(server.client(AccountService).recover({ name, recoveryCode: code, newPassword: "y" }))).toBe(
      "LOCAL_CUSTODY",
    );
    return;
  }
  expect(foreign.status).toBe(403);
  expect((await call({ host: `rebound.example:${new URL(server.origin).port}` })).status).toBe(421);
  expect((await server.fetch("/", { host: "rebound.example" })).status).toBe(421);
  const redeem = async (count: number) =>
    server.client(AccountService).openConsole({ code: await app.console?.printed(/open\/(\w+)/, count) });
  expect(await reason(redeem(1))).toBe("TOKEN_UNKNOWN");
  app.console?.child.stdin?.write("\n");
  expect(await reason(redeem(2))).toBe("succeeded");

  // A renewed login keeps the console open. After a logout, a new login does not open it again.
  const account = server.client(AccountService, token);
  await app.cli.run("login", app.name);
  expect(await reason(account.getAccount({}))).toBe("succeeded");
  await app.cli.run("logout");
  await app.cli.run("login", app.name);
  expect(await reason(account.getAccount({}))).toBe("SESSION_ENDED");
  await server.client(FilesService, token).login({ name: app.name, password: PASSWORD });
  expect(await reason(account.getAccount({}))).toBe("succeeded");
  // It cannot displace the next user either.
  await app.cli.run("login", (await app.other()).name);
  expect(await reason(server.client(FilesService, token).register({ name: "intruder", password: PASSWORD }))).toBe(
    "REFUSED",
  );
});

test("a link gives one content, in ranges, for as long as access lasts", async ({ app, mode }) => {
  const bob = await app.other();
  const [path, content] = [`/${bob.name}/film`, randomBytes(1_200_000)];
  await bob.cli.put(path, content);
  await bob.cli.run("share", path, app.name);
  const transfers = app.server.client(TransferService, app.token);
  const { url } = await transfers.createDownload({ paths: [path] });
  const first = await app.server.fetch(url, { range: "bytes=0-1099999" });
  expect([first.status, first.headers["content-range"]]).toEqual([206, "bytes 0-1099999/1200000"]);
  await bob.cli.put(path, "replaced");
  const rest = await app.server.fetch(url, { range: "bytes=1100000-", "if-range": first.headers.etag ?? "" });
  expect(Buffer.concat([first.body, rest.body]).equals(content)).toBe(true);
  expect((await transfers.listTransfers({})).transfers).toMatchObject([
    { state: Transfer_State.DONE, bytes: 1_200_000n },
  ]);
  expect((await app.server.fetch(url, { range: "bytes=5-", "if-range": '"other"' })).body.equals(content)).toBe(true);
  expect((await app.server.fetch(url, { range: "bytes=1200000-" })).status).toBe(416);
  expect((await app.server.fetch(`${url}0`)).status).toBe(404);
  await bob.cli.run("unshare", path, app.name);
  expect([403, 404]).toContain((await app.server.fetch(url)).status);

  // A publication has no history, so its link ends when it is replaced.
  await bob.cli.run("publish", "--yes", path);
  const published = await transfers.createDownload({ paths: [`/${bob.name}/public/film`] });
  expect((await app.server.fetch(published.url)).body.toString()).toBe("replaced");
  await bob.cli.put(`/${bob.name}/public/film`, "REPLACED");
  expect((await app.server.fetch(published.url)).status).toBe(410);

  await app.cli.put(`${app.home}/own`, "own");
  const create = () => transfers.createDownload({ paths: [`${app.home}/own`] });
  const [cancelled, kept] = [await create(), await create()];
  await transfers.cancelTransfer({ id: cancelled.transfer?.id });
  expect([(await app.server.fetch(cancelled.url)).status, (await app.server.fetch(kept.url)).status]).toEqual([
    404, 200,
  ]);
  await (mode === "local" ? app.cli.run("logout") : app.server.client(FilesService, app.token).logout({}));
  expect((await app.server.fetch(kept.url)).status).toBe(404);
});

test("the audit log pages backwards without a gap", async ({ app }) => {
  const files = app.server.client(FilesService, app.token);
  for (let at = 0; at < 12; at++) await files.makeDirectory({ path: `${app.home}/${at}` });
  const audit = app.server.client(AuditService, app.token);
  const [query, backwards] = [{ actions: ["create", "register"] }, [] as string[]];
  let pageToken = "";
  do {
    const page = await audit.listEvents({ ...query, newestFirst: true, pageSize: 5, pageToken });
    backwards.push(...page.events);
    pageToken = page.nextPageToken;
  } while (pageToken);
  expect(backwards.length).toBeGreaterThan(12);
  expect(backwards.reverse()).toEqual((await audit.listEvents(query)).events);
});
