// The Peers screen: who is online.
import { Laptop, MessageSquare, Radio } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { changes } from "../api/live";
import { user } from "../api/session";
import type { Peer } from "../gen/coffer/v1/peers_pb";
import { size, when } from "../lib/format";
import { useLoad } from "../lib/load";
import { href } from "../lib/route";
import { Badge, Facts, Name, Page } from "../ui/basics";
import { Empty, Show } from "../ui/states";

const PEERS_MAX = 1000;

function Card({ peer }: { peer: Peer }): VNode {
  const isOwn = peer.user === user.value.name;
  return (
    <li class="card">
      <div class="line">
        <Laptop size={24} />
        <div class="grow">
          <strong>
            <Name text={peer.device} />
          </strong>
          <small>{isOwn ? "Your device" : peer.user}</small>
        </div>
        <Badge tone="good">Online</Badge>
      </div>
      <Facts
        facts={[
          ["Since", when(peer.since)],
          ["Free space", size(peer.freeBytes)],
        ]}
      />
      {!isOwn && (
        <a class="button" href={href("messages", `/${peer.user}`)}>
          <MessageSquare size={16} />
          Message {peer.user}
        </a>
      )}
    </li>
  );
}

export function Peers(): VNode {
  const peers = useLoad(
    async (signal) => {
      const { peers: all } = await api.peers.listPeers({ pageSize: PEERS_MAX }, { signal });
      const rank = (peer: Peer): number => (peer.user === user.value.name ? 0 : 1);
      return all.sort((a, b) => rank(a) - rank(b));
    },
    [],
    changes.peers.value,
  );
  const empty = (
    <Empty icon={Radio} title="No peers are online">
      A peer is a computer that runs <code>coffer peer</code>. It speeds up downloads for the people near it.
    </Empty>
  );
  return (
    <Page title="Peers">
      <Show loaded={peers} empty={empty}>
        {(all) => (
          <ul class="cards">
            {all.map((peer) => (
              <Card key={peer.id} peer={peer} />
            ))}
          </ul>
        )}
      </Show>
    </Page>
  );
}
