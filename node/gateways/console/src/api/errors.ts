// What can go wrong in a request.

/** A failed request, or an input that is not sent, with advice for the user. */
export class RequestError extends Error {
  /** `status` is 0 if there was no response. `code` is that of S3. */
  constructor(
    readonly status: number,
    message: string,
    readonly advice = "",
    readonly code = "",
  ) {
    super(message);
  }
}

export const invalid = (message: string, advice = "") => new RequestError(400, message, advice);

export function adviceFor(status: number) {
  if (status === 403) return "Sign in with a key that may do this, or let an administrator change the policy.";
  if (status === 404) return "It was deleted, or the name is wrong. What is new can take a few seconds to get here.";
  if (status === 503) return "Try again in a few seconds. If it stays, see the page Overview.";
  if (status === 507) return "Delete objects or raise the quota.";
  return "";
}

/** For `catch`: gives null for these statuses or codes of S3, and throws other errors again. */
export const nullIf =
  (...expected: (number | string)[]) =>
  (error: unknown) => {
    if (error instanceof RequestError && (expected.includes(error.status) || expected.includes(error.code)))
      return null;
    throw error;
  };
