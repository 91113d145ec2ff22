// Restores one item from the trash or from the history of a path.
import { api } from "../api/client";
import { reasonOf } from "../api/errors";
import { quoted } from "../lib/format";
import { refresh } from "../lib/load";
import { nameOf } from "../lib/paths";
import { askAbout, hasEffects, reportUnexpected } from "./effects";
import { find, freePath } from "./names";

/**
 * Asks first if access changes, or if a current item has to make way. The engine re-creates missing folders with their
 * restrictions. Resolves to the restored path; `undefined` if the user cancels.
 */
export async function restore(path: string, revision: bigint, to = path): Promise<string | undefined> {
  // Only the item that the dialog describes may be displaced.
  const request = { path, revision, to, ifEtag: to === path ? ((await find(path))?.etag ?? "") : "" };
  const effects = await api.files.restore({ ...request, dryRun: true }).catch((error) => {
    // Another folder has taken the name of the item's own and has more readers, so the engine needs an explicit destination.
    if (to === path && reasonOf(error) === "ARGUMENT_INVALID") return undefined;
    throw error;
  });
  if (!effects) return restore(path, revision, await freePath(path));
  if (hasEffects(effects)) {
    const displaces = effects.removed.length > 0;
    const choice = await askAbout({
      title: `Restore ${quoted(nameOf(to))}?`,
      effects,
      body: displaces && <p>Another item has this name. You can replace it, or restore under a new name.</p>,
      actions: displaces ? ["Replace", "Keep both"] : ["Restore"],
    });
    if (!choice) return undefined;
    if (choice === "Keep both") return restore(path, revision, await freePath(path));
  }
  reportUnexpected(effects.access, (await api.files.restore(request)).access);
  refresh();
  return to;
}
