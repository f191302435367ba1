// What surrounds every page: the navigation, the search and the signed-in user.

import {
  ArrowLeftRight,
  CircleUser,
  FolderOpen,
  Gauge,
  HardDrive,
  KeyRound,
  Layers,
  ListChecks,
  LogOut,
  type LucideIcon,
  MapPin,
  Moon,
  Search,
  Server,
  ShieldCheck,
  Sun,
} from "lucide-preact";
import type { FunctionComponent } from "preact";
import { useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type PageProps, address, currentPath } from "./addresses";
import { RequestError } from "./api/errors";
import { user } from "./api/session";
import { currentKeys, now } from "./api/signing";
import { AccessPage } from "./pages/access/users";
import { BucketPage } from "./pages/buckets/settings";
import { HistoryPage } from "./pages/history/history";
import { InfrastructurePage } from "./pages/infrastructure/datacenter";
import { DiskPage } from "./pages/infrastructure/disk";
import { NodePage } from "./pages/infrastructure/node";
import { JobsPage } from "./pages/jobs";
import { ObjectsPage } from "./pages/objects/folder";
import { ObjectPage } from "./pages/objects/object";
import { Uploads } from "./pages/objects/uploads";
import { OverviewPage } from "./pages/overview";
import { ProtectionPage } from "./pages/protection";
import { ReplicationPage } from "./pages/replication/replication";
import { openSearch } from "./pages/search";
import { StoragePage } from "./pages/storage/classes";
import { VdisksPage } from "./pages/vdisks";
import { type Children, Failure } from "./parts/basics";
import { Button, closeDialogs } from "./parts/dialogs";
import { switchTheme, useTheme } from "./parts/theme";

type Page = {
  title: string;
  view: FunctionComponent<PageProps>;
  /** It is in the navigation, or belongs to the page `under`. */
  icon?: LucideIcon;
  under?: string;
  /** It begins a group in the navigation. */
  group?: string;
  isForAll?: boolean;
};

const PAGES: Record<string, Page> = {
  overview: { title: "Overview", view: OverviewPage, icon: Gauge },
  objects: { title: "Objects", view: ObjectsPage, icon: FolderOpen, group: "Data", isForAll: true },
  object: { title: "Object", view: ObjectPage, under: "objects", isForAll: true },
  bucket: { title: "Bucket", view: BucketPage, under: "objects", isForAll: true },
  history: { title: "History", view: HistoryPage, under: "objects", isForAll: true },
  vdisks: { title: "Virtual disks", view: VdisksPage, icon: HardDrive, isForAll: true },
  jobs: { title: "Jobs", view: JobsPage, icon: ListChecks },
  access: { title: "Access", view: AccessPage, icon: KeyRound },
  replication: { title: "Replication", view: ReplicationPage, icon: ArrowLeftRight, group: "Cluster" },
  protection: { title: "Protection", view: ProtectionPage, icon: ShieldCheck },
  infrastructure: { title: "Infrastructure", view: InfrastructurePage, icon: Server },
  node: { title: "Node", view: NodePage, under: "infrastructure" },
  disk: { title: "Disk", view: DiskPage, under: "infrastructure" },
  storage: { title: "Storage", view: StoragePage, icon: Layers },
};

const allowedPages = () => Object.entries(PAGES).filter(([, page]) => page.isForAll || user.is_admin);

/** A page that fails leaves the navigation working. */
function Guarded({ children }: Children) {
  const [error] = useErrorBoundary((error) => console.error(error));
  return error ? <Failure error={error} /> : <>{children}</>;
}

function searchOnSlash(event: KeyboardEvent) {
  if (event.key !== "/" || (event.target as Element).closest("input, textarea, select, dialog")) return;
  event.preventDefault();
  openSearch();
}

export function Frame({ leave }: { leave: (reason?: unknown) => void }) {
  const [hash, setHash] = useState(location.hash);
  const [main, theme] = [useRef<HTMLElement>(null), useTheme()];
  const [wanted, ...rest] = currentPath();
  const [name, page] = allowedPages().find(([name]) => name === wanted) ?? allowedPages()[0];
  useLayoutEffect(() => {
    const [listening, ends] = [new AbortController(), currentKeys()?.ends];
    addEventListener("hashchange", () => (closeDialogs(), setHash(location.hash)), listening);
    addEventListener("keydown", searchOnSlash, listening);
    const timer =
      ends && setTimeout(leave, ends - now(), new RequestError(403, "The session has ended.", "Sign in again."));
    return () => (listening.abort(), clearTimeout(timer));
  }, []);
  useLayoutEffect(() => {
    document.title = `${page.title} – Meridian`;
    main.current!.focus({ preventScroll: true });
    document.querySelector(".side [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
    scrollTo(0, 0);
  }, [hash]);
  return (
    <div class="frame">
      <button type="button" class="skip" onClick={() => main.current!.focus()}>
        To the content
      </button>
      <a class="brand" href={address()} aria-label="Meridian">
        <img src="/ui/icon.svg" alt="" width={26} height={26} />
        <span>Meridian</span>
      </a>
      <header class="top">
        <button type="button" class="finder" onClick={openSearch} aria-label="Search" aria-keyshortcuts="/">
          <Search aria-hidden />
          <span>Search</span>
          <kbd aria-hidden>/</kbd>
        </button>
        <span class="who" title="The datacenter that serves this page">
          <MapPin aria-hidden />
          <span>{user.datacenter}</span>
        </span>
        <span class="who user" title={`Key ${currentKeys()?.accessKeyId}`}>
          <CircleUser aria-hidden />
          <span>{user.name}</span>
        </span>
        <Button
          kind="quiet"
          icon={theme === "dark" ? Sun : Moon}
          label={theme === "dark" ? "Light colours" : "Dark colours"}
          run={switchTheme}
        />
        <Button kind="quiet" icon={LogOut} label="Sign out" run={() => leave()} />
      </header>
      <nav class="side" aria-label="Pages">
        <div>
          {allowedPages().map(
            ([entry, { title, icon: Icon, group }]) =>
              Icon && (
                <>
                  {group && <span class="group">{group}</span>}
                  <a href={address(entry)} aria-current={entry === (page.under ?? name) ? "page" : undefined}>
                    <Icon aria-hidden />
                    {title}
                  </a>
                </>
              ),
          )}
        </div>
      </nav>
      <main class="stack" tabIndex={-1} ref={main}>
        <Guarded key={hash}>
          <page.view path={name === wanted ? rest : []} />
        </Guarded>
      </main>
      <Uploads />
    </div>
  );
}
