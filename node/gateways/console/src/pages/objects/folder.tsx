// The objects of a folder, a page at a time.

import {
  Download,
  Eye,
  Folder,
  FolderPlus,
  GitMerge,
  History,
  Search,
  Settings,
  Share2,
  Trash2,
  Upload,
} from "lucide-preact";
import { useState } from "preact/hooks";
import { type PageProps, address, go } from "../../addresses";
import { type Entry, deleteAll, listKeys, s3 } from "../../api/s3";
import { user } from "../../api/session";
import type { Query } from "../../api/signing";
import { count, counted, date, size } from "../../format";
import { Badge, Choices, Note, Title } from "../../parts/basics";
import { Button, Field, confirm, edit } from "../../parts/dialogs";
import { Live } from "../../parts/live";
import { type Order, Table, usePages } from "../../parts/table";
import { BucketList } from "../buckets/list";
import { PastNotice, pastOf } from "../history/moments";
import { deleteBelow, download, folderOf, iconOf, preview, share, trailTo } from "./actions";
import { showConflicts } from "./conflicts";
import { DropZone, chooseFiles } from "./uploads";

const PAGE = 100;

function remove(bucket: string, files: string[], folders: string[]) {
  const what = [files.length && counted(files.length, "object"), folders.length && counted(folders.length, "folder")];
  const [only, ...more] = [...files, ...folders];
  const note = (
    <p>
      {folders.length > 0 && "A folder is deleted with all that it contains. "}Only versions or history can restore it.
    </p>
  );
  confirm(`Delete ${more.length ? what.filter(Boolean).join(" and ") : only}?`, note, "Delete", async (_, work) => {
    if (files.length)
      await deleteAll(
        bucket,
        files.map((key) => ({ key })),
      );
    for (const prefix of folders) await deleteBelow(bucket, prefix, false, work);
  });
}

const createFolder = (bucket: string, parent: string) =>
  edit("New folder", <Field label="Name" name="name" required pattern="(?!\.\.?$)[^\/]+" />, "Create", ({ name }) =>
    s3("PUT", bucket, `${parent}${name}/`),
  );

/** S3 lists by name, so another order holds only within a page. */
function sorted(folders: string[], files: Entry[], { column, isDescending }: Order): [string[], Entry[]] {
  const value = { Size: (file: Entry) => file.size, Changed: (file: Entry) => file.at }[column];
  const ascending = value ? [...files].sort((a, b) => value(a) - value(b)) : [...files];
  return [isDescending && !value ? [...folders].reverse() : folders, isDescending ? ascending.reverse() : ascending];
}

type ListingProps = {
  bucket: string;
  parent: string;
  folders: string[];
  files: Entry[];
  isReadOnly: boolean;
  empty: string;
  isPartial: boolean;
};

function Listing({ bucket, parent, isReadOnly, empty, isPartial, ...page }: ListingProps) {
  const [order, setOrder] = useState<Order>({ column: "Name", isDescending: false });
  const [marked, setMarked] = useState<string[]>([]);
  const [folders, files] = sorted(page.folders, page.files, order);
  const keys = [...folders, ...files.map((file) => file.key)];
  const selected = keys.filter((key) => marked.includes(key));
  const box = (label: string, own: string[]) => {
    const isOn = own.every((key) => selected.includes(key));
    const onChange = () => setMarked(isOn ? selected.filter((key) => !own.includes(key)) : [...selected, ...own]);
    return !isReadOnly && <input type="checkbox" aria-label={label} checked={isOn} onChange={onChange} />;
  };
  const name = (key: string, kind: "folder" | "file") => {
    const Icon = kind === "folder" ? Folder : iconOf(key);
    const href = address(kind === "folder" ? "objects" : "object", bucket, key);
    return (
      <div class="picked">
        {box(`Select ${key}`, [key])}
        <a class={`entry ${kind}`} href={href}>
          <Icon aria-hidden />
          <span class="name">{key.slice(parent.length)}</span>
        </a>
      </div>
    );
  };
  const action = (verb: string, icon: typeof Eye, key: string, run: () => unknown) => (
    <Button kind="small quiet" icon={icon} label={`${verb} ${key.slice(parent.length)}`} run={run} />
  );
  const rows = [
    ...folders.map((key) => [
      name(key, "folder"),
      "",
      "",
      !isReadOnly && action("Delete", Trash2, key, () => remove(bucket, [], [key])),
    ]),
    ...files.map(({ key, isMarker, ...file }) => [
      name(key, "file"),
      isMarker ? <Badge is="idle">deleted</Badge> : size(file.size),
      date(file.at),
      !isMarker && (
        <>
          {action("Preview", Eye, key, () => preview(bucket, key))}
          {action("Download", Download, key, () => download(bucket, key))}
          {action("Share", Share2, key, () => share(bucket, key))}
          {!isReadOnly && action("Delete", Trash2, key, () => remove(bucket, [key], []))}
        </>
      ),
    ]),
  ];
  const removeSelected = () =>
    remove(
      bucket,
      selected.filter((key) => !folders.includes(key)),
      selected.filter((key) => folders.includes(key)),
    );
  return (
    <>
      {!isReadOnly && keys.length > 0 && (
        <div class="row selection">
          <label class="check">
            {box("Select all", keys)}
            {selected.length ? `${count(selected.length)} selected` : "Select all"}
          </label>
          {selected.length > 0 && (
            <Button kind="danger small" run={removeSelected}>
              Delete selected
            </Button>
          )}
        </div>
      )}
      <Table
        columns={["Name", "Size#", "Changed#", ""]}
        rows={rows}
        keys={keys}
        empty={empty}
        sorting={[order, setOrder]}
      />
      {isPartial && (order.column !== "Name" || order.isDescending) && <Note>Only this page is sorted.</Note>}
    </>
  );
}

function FolderPage({ bucket, prefix }: { bucket: string; prefix: string }) {
  const [wantsDeleted, setWantsDeleted] = useState(false);
  const { cursor, buttons } = usePages<Query>(String(wantsDeleted));
  const parent = folderOf(prefix);
  const load = async () => {
    const query = { prefix, delimiter: "/", "max-keys": String(PAGE), ...cursor };
    const [{ entries, ...page }, past] = await Promise.all([listKeys(bucket, wantsDeleted, query), pastOf(bucket)]);
    const files = entries.filter((it) => it.key !== parent && it.isLatest && it.isMarker === wantsDeleted);
    return { ...page, files, past, showsDeleted: wantsDeleted };
  };
  const search = (event: SubmitEvent) => {
    event.preventDefault();
    go("objects", bucket, parent + new FormData(event.currentTarget as HTMLFormElement).get("start"));
  };
  return (
    <Live load={load} inputs={[wantsDeleted, cursor]}>
      {({ folders, files, next, past, showsDeleted }) => {
        const isEmpty = `The ${prefix ? "folder" : "bucket"} ${past ? "was empty." : "is empty. Drop files here to upload them."}`;
        const empty = showsDeleted
          ? "Nothing is deleted on this page."
          : next
            ? "More follows on the next page."
            : prefix !== parent
              ? "No name begins so."
              : isEmpty;
        const content = (
          <>
            {past && <PastNotice past={past} folder={parent} />}
            <Title
              text={parent ? parent.split("/").at(-2) || "(empty name)" : bucket}
              trail={trailTo(bucket, parent).slice(0, -1)}
            >
              {!past && (
                <>
                  {user.is_admin && (
                    <Button icon={GitMerge} run={() => showConflicts(bucket)}>
                      Conflicts
                    </Button>
                  )}
                  <a class="button" href={address("history", bucket)}>
                    <History aria-hidden />
                    History
                  </a>
                  <a class="button" href={address("bucket", bucket)}>
                    <Settings aria-hidden />
                    Settings
                  </a>
                  <Button icon={FolderPlus} run={() => createFolder(bucket, parent)}>
                    New folder
                  </Button>
                  <Button kind="primary" icon={Upload} run={() => chooseFiles(bucket, parent)}>
                    Upload
                  </Button>
                </>
              )}
            </Title>
            <div class="row apart">
              <form class="search" role="search" onSubmit={search}>
                <Search aria-hidden />
                <input
                  name="start"
                  type="search"
                  placeholder="Names that begin with …"
                  aria-label="Names that begin with"
                  defaultValue={prefix.slice(parent.length)}
                />
              </form>
              <Choices
                label="Objects"
                options={[
                  [false, "Present"],
                  [true, "Deleted objects"],
                ]}
                now={wantsDeleted}
                choose={setWantsDeleted}
              />
            </div>
            <Listing
              {...{ bucket, parent, folders, files, empty }}
              isReadOnly={showsDeleted || !!past}
              isPartial={!!(next || cursor)}
            />
            {buttons(next)}
          </>
        );
        return past ? (
          content
        ) : (
          <DropZone bucket={bucket} folder={parent}>
            {content}
          </DropZone>
        );
      }}
    </Live>
  );
}

export const ObjectsPage = ({ path: [bucket, prefix = ""] }: PageProps) =>
  bucket ? <FolderPage bucket={bucket} prefix={prefix} /> : <BucketList />;
