// Every test runs against `coffer console` and against a gateway. $COFFER is the program.
import { defineConfig } from "@playwright/test";
import { chromium, type Mode } from "./tests/support/cluster";

export default defineConfig<{ mode: Mode }>({
  testDir: "tests",
  fullyParallel: true,
  workers: 3,
  forbidOnly: true,
  // These bound a hang. They are far above what a test needs, because machines differ.
  timeout: 600_000,
  expect: { timeout: 60_000 },
  reporter: "list",
  use: {
    launchOptions: { executablePath: chromium(), args: ["--disable-gpu", "--disable-quic"] },
    actionTimeout: 60_000,
    // The browser does not know the test cluster's authority.
    ignoreHTTPSErrors: true,
    viewport: { width: 1280, height: 800 },
    locale: "en-GB",
    screenshot: "only-on-failure",
  },
  projects: [
    { name: "local", use: { mode: "local" } },
    { name: "gateway", use: { mode: "gateway" } },
    { name: "bench", use: { mode: "local" }, testMatch: "*.bench.ts", timeout: 3_600_000 },
  ],
});
