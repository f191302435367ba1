// The search for buckets, users and nodes.

import { FolderOpen, type LucideIcon, Server, User } from "lucide-preact";
import { useState } from "preact/hooks";
import { address } from "../addresses";
import { admin } from "../api/admin";
import { user } from "../api/session";
import { Empty } from "../parts/basics";
import { closeDialogs, openDialog } from "../parts/dialogs";
import { Live } from "../parts/live";
import { Filter } from "../parts/table";
import { ownBuckets } from "./buckets/list";

const RESULTS_OF_KIND_MAX = 6;

type Found = { name: string; kind: string; icon: LucideIcon; href: string };

async function find(text: string): Promise<Found[]> {
  const bucket = ({ name }: { name: string }) => ({
    name,
    kind: "bucket",
    icon: FolderOpen,
    href: address("objects", name),
  });
  const page = { contains: text, limit: RESULTS_OF_KIND_MAX };
  if (!user.is_admin) return (await ownBuckets(text, page.limit))?.buckets.map(bucket) ?? [];
  const [buckets, users, datacenters] = await Promise.all([
    admin.get("buckets", page),
    admin.get("users", page),
    admin.get("datacenters"),
  ]);
  const nodes = datacenters.flatMap((it) =>
    it.nodes.map((name) => ({ name, kind: `node in ${it.name}`, icon: Server, href: address("node", it.name, name) })),
  );
  return [
    ...buckets.map(bucket),
    ...users.map(({ name }) => ({ name, kind: "user", icon: User, href: address("access", name) })),
    ...nodes.filter(({ name }) => name.includes(text.toLowerCase())).slice(0, page.limit),
  ];
}

/** The arrow keys move between the field and the results, and Enter in the field opens the first one. */
function onKeyDown(event: KeyboardEvent) {
  const stops = [...(event.currentTarget as Element).querySelectorAll<HTMLElement>("input, a")];
  const [at, step] = [stops.indexOf(event.target as HTMLElement), { ArrowDown: 1, ArrowUp: -1 }[event.key]];
  if (event.key === "Enter" && at === 0) stops[1]?.click();
  if (!step) return;
  event.preventDefault();
  stops[at + step]?.focus();
}

function Search() {
  const [text, setText] = useState("");
  const link = ({ name, kind, icon: Icon, href }: Found) => (
    <li key={href}>
      <a href={href} onClick={() => setTimeout(closeDialogs)}>
        <Icon aria-hidden />
        <span class="name">{name}</span>
        <small>{kind}</small>
      </a>
    </li>
  );
  return (
    <div class="stack" onKeyDown={onKeyDown}>
      <Filter
        label={user.is_admin ? "A bucket, a user or a node" : "The beginning of a bucket's name"}
        onText={setText}
      />
      {text && (
        <Live key={text} load={() => find(text)}>
          {(found) =>
            found.length ? <ul class="results">{found.map(link)}</ul> : <Empty>Nothing has such a name.</Empty>
          }
        </Live>
      )}
    </div>
  );
}

export const openSearch = () => openDialog("Search", <Search />);
