// Says who can read the user's files. It is on every screen.
import { LockKeyhole, Server } from "lucide-preact";
import type { VNode } from "preact";
import { isGateway, user } from "../api/session";
import { Badge } from "../ui/basics";

export function Custody(): VNode {
  if (isGateway.value)
    return (
      <Badge tone="warning" icon={Server}>
        This gateway can read your files
      </Badge>
    );
  if (user.value.atGateway)
    return (
      <Badge tone="warning" icon={Server}>
        Gateways can read your files
      </Badge>
    );
  return (
    <Badge tone="good" icon={LockKeyhole}>
      End-to-end encrypted
    </Badge>
  );
}
