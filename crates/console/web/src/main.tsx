// Starts the app.
import { render, type VNode } from "preact";
import { Login, Unavailable } from "./account/login";
import { session, start } from "./api/session";
import { Shell } from "./shell";
import { listInterrupted } from "./transfers/uploads";
import { Loading } from "./ui/states";

function App(): VNode {
  const current = session.value;
  switch (current.state) {
    case "starting":
      return <Loading />;
    case "anonymous":
      return <Login hasExpired={current.hasExpired} />;
    case "open":
      return <Shell />;
    default:
      return <Unavailable session={current} />;
  }
}

// The browser would otherwise leave the app and open a dropped file.
for (const type of ["dragover", "drop"] as const) {
  addEventListener(type, (event) => event.dataTransfer?.types.includes("Files") && event.preventDefault());
}
addEventListener("hashchange", () => location.hash.startsWith("#/open/") && start());
listInterrupted();
void start();
render(<App />, document.getElementById("app") ?? document.body);
