// The policies of a user or a group, and the warning after a change of rights that has not arrived everywhere.

import type { Schema } from "../../api/admin";
import { list } from "../../format";
import { Section } from "../../parts/basics";
import { Button, Field, TextArea, confirm, edit, openDialog } from "../../parts/dialogs";
import { Table } from "../../parts/table";

type Changed = Promise<Schema<"RightsChanged">>;

const READ_ONLY = {
  Version: "2012-10-17",
  Statement: [
    {
      Effect: "Allow",
      Action: ["s3:GetObject", "s3:ListBucket"],
      Resource: ["arn:aws:s3:::BUCKET", "arn:aws:s3:::BUCKET/*"],
    },
  ],
};
/** The warning opens after the dialog of the change has closed, and the next page is shown. */
const WARNING_DELAY_MS = 100;

/** Waits for a change of rights, and warns if other datacenters have not confirmed it. */
export async function changeRights(change: Changed) {
  const names = list((await change).not_confirmed_by);
  const warning = (
    <p class="warning" role="alert">
      Not confirmed by {names}: the old keys and rights still work there until the change arrives.
    </p>
  );
  if (names) setTimeout(() => openDialog("Not in force everywhere", warning), WARNING_DELAY_MS);
}

function indented(document: string) {
  try {
    return JSON.stringify(JSON.parse(document), null, 2);
  } catch {
    return document;
  }
}

type PoliciesProps = {
  policies: Record<string, string>;
  note?: string;
  put: (policy: string, document: string) => Changed;
  remove: (policy: string) => Changed;
};

export function Policies({ policies, note, put, remove }: PoliciesProps) {
  const open = (document: string, old?: string) => {
    const fields = (
      <>
        {!old && <Field label="Name" name="name" required maxLength={128} />}
        <TextArea label="Document" name="document" value={indented(document)} />
      </>
    );
    edit(old ? `Policy ${old}` : "New policy", fields, "Save", ({ name, document }) =>
      changeRights(put(old ?? name.trim(), document)),
    );
  };
  const row = ([name, document]: [string, string]) => [
    <strong class="name">{name}</strong>,
    <>
      <Button kind="small" run={() => open(document, name)}>
        Edit
      </Button>
      <Button
        kind="small"
        run={() =>
          confirm(`Delete the policy ${name}?`, <p>What it allows or denies ends at once.</p>, "Delete", () =>
            changeRights(remove(name)),
          )
        }
      >
        Delete
      </Button>
    </>,
  ];
  return (
    <Section
      title="Policies"
      note={note}
      actions={<Button run={() => open(JSON.stringify(READ_ONLY))}>New policy</Button>}
    >
      <Table columns={["Policy", ""]} rows={Object.entries(policies).map(row)} empty="There is no policy." />
    </Section>
  );
}
