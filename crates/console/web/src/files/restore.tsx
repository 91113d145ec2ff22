// Restores one item from the trash or from the history of a path.
import { api } from "../api/client";
import { fieldOf } from "../api/errors";
import { quoted } from "../lib/format";
import { refresh } from "../lib/load";
import { homeOf, join, nameOf } from "../lib/paths";
import { askAbout, hasEffects, reportUnexpected } from "./effects";
import { find, freePath } from "./names";
import { pick } from "./picker";

/**
 * Asks first if access changes, or if a current item has to make way. The engine re-creates missing folders with their
 * restrictions. Resolves to the restored path; `undefined` if the user cancels.
 */
export async function restore(path: string, revision: bigint, to = path): Promise<string | undefined> {
  // Only the item that the dialog describes may be displaced.
  const request = { path, revision, to, ifEtag: (await find(to))?.etag ?? "" };
  const effects = await api.files.restore({ ...request, dryRun: true }).catch((error) => {
    if (fieldOf(error) === "to") return undefined;
    throw error;
  });
  if (!effects) {
    const folder = await pick({
      title: `Choose a folder for ${quoted(nameOf(path))}`,
      note: "More users could read it at its previous path than before, so choose another folder.",
      action: "Restore here",
      from: `/${homeOf(path)}`,
    });
    return folder && restore(path, revision, join(folder, nameOf(path)));
  }
  if (hasEffects(effects)) {
    const displaces = effects.removed.length > 0;
    const choice = await askAbout({
      title: `Restore ${quoted(nameOf(to))}?`,
      effects: { access: effects.access },
      body: displaces && (
        <p>Another item is at {quoted(to)}. If you replace it, it moves to the trash with everything in it.</p>
      ),
      actions: displaces ? ["Replace", "Keep both"] : ["Restore"],
    });
    if (!choice) return undefined;
    if (choice === "Keep both") return restore(path, revision, await freePath(to));
  }
  reportUnexpected(effects.access, (await api.files.restore(request)).access);
  refresh();
  return to;
}
