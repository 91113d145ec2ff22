// Registers a user, stores some files and handles an error.
//
//   node example.js <host:port of a gateway> <the cluster's ca.pem> <user name> < password

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";

import { Client, Refused } from "./files.js";

const [address, caFile, name] = process.argv.slice(2);
const password = readFileSync(0, "utf8").trimEnd();
const client = new Client(address, caFile);

const { session, recovery_code } = await client.call("Register", { name, password });
client.token = session.token;
console.log(`registered; the recovery code has ${recovery_code.length} characters`);

const path = `/${name}/notes/today.txt`;
const text = "first thoughts";
const { file } = await client.call("Put", { path, text, parents: true });
const sha256 = createHash("sha256").update(text).digest();
console.log(`version ${file.version} checksum matches: ${sha256.equals(file.sha256)}`);
console.log("now:", (await client.call("Get", { path, as_text: true })).text);

// This exceeds the per-user concurrency limit; the gateway queues the excess calls.
const numbers = Array.from({ length: 200 }, (_, number) => number);
await Promise.all(
  numbers.map((number) => client.call("Put", { path: `/${name}/many/${number}`, text: "x", parents: true })),
);

const listed = [];
let page_token = "";
do {
  const page = await client.call("List", { path: `/${name}/many`, page_size: 150, page_token });
  listed.push(...page.files);
  page_token = page.next_page_token;
} while (page_token);
console.log("listed:", listed.length);

try {
  await client.call("Put", { path, text: "too late", if_version: 0 });
} catch (error) {
  if (!(error instanceof Refused) || error.reason !== "FILE_EXISTS") throw error;
  console.log("rejected:", error.reason);
}
await client.call("Logout");
client.close();
