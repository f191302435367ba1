// The page for signing in.

import { useEffect } from "preact/hooks";
import { leaveFor, signIn, signInOptions, temporaryKeys } from "../api/session";
import { Failure, Note } from "../parts/basics";
import { Field, Form, type Values } from "../parts/dialogs";
import { Live } from "../parts/live";

const NAME = { required: true, autocomplete: "username", spellcheck: false };
const SECRET = { required: true, type: "password", autocomplete: "current-password" };

/** `error` says why the last session has ended, or did not begin. */
export function SignInPage({ enter, error }: { enter: () => void; error?: unknown }) {
  useEffect(() => void (document.title = "Sign in – Meridian"), []);
  const withKey = ({ id, secret }: Values) =>
    signIn({ accessKeyId: id.trim(), secretAccessKey: secret.trim() }).then(enter);
  const withPassword = (fields: Values) =>
    temporaryKeys({ Action: "AssumeRoleWithLDAPIdentity", ...fields })
      .then(signIn)
      .then(enter);
  const byKey = (
    <Form action="Sign in" send={withKey}>
      <Field label="Access key" name="id" {...NAME} />
      <Field label="Secret key" name="secret" {...SECRET} />
      <Note>
        The administrator's keys are in the cluster's <code>ready.json</code>. The secret key stays in this tab, and is
        never sent.
      </Note>
    </Form>
  );
  return (
    <main class="sign-in stack">
      <h1>
        <img src="/ui/icon.svg" alt="" width={36} height={36} />
        Meridian
      </h1>
      {error !== undefined && <Failure error={error} />}
      <Live load={() => signInOptions().catch(() => ({ providers: [], ldap: false }))}>
        {({ providers, ldap }) => (
          <>
            {providers.map((it) => (
              <Form action={`Sign in with ${new URL(it.issuer).host}`} send={() => leaveFor(it)} />
            ))}
            {ldap && (
              <Form action="Sign in with LDAP" send={withPassword}>
                <Field label="User name" name="LDAPUsername" {...NAME} />
                <Field label="Password" name="LDAPPassword" {...SECRET} />
              </Form>
            )}
            {providers.length || ldap ? (
              <details>
                <summary>Use an access key</summary>
                {byKey}
              </details>
            ) : (
              byKey
            )}
          </>
        )}
      </Live>
      {!isSecureContext && (
        <p class="warning">
          This page came without TLS. An attacker in the network could change it and read the key: set up TLS, or use an
          SSH tunnel.
        </p>
      )}
    </main>
  );
}
