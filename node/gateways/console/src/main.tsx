// Starts the console: the page for signing in, or the frame with the pages.

import { render } from "preact";
import { RequestError } from "./api/errors";
import { resume, signOut } from "./api/session";
import { Frame } from "./frame";
import { cancelUploads } from "./pages/objects/uploads";
import { SignInPage } from "./pages/sign-in";
import { Failure } from "./parts/basics";
import { closeDialogs } from "./parts/dialogs";
import { followTheme } from "./parts/theme";

const RETRY_MS = 5000;
const root = document.getElementById("app")!;

const enter = () => render(<Frame leave={leave} />, root);

function leave(reason?: unknown) {
  cancelUploads();
  signOut();
  closeDialogs();
  render(<SignInPage enter={enter} error={reason} />, root);
}

async function start() {
  try {
    if (await resume()) enter();
    else render(<SignInPage enter={enter} />, root);
  } catch (error) {
    if (!(error instanceof RequestError) || error.status === 403) return leave(error);
    render(
      <main class="sign-in">
        <Failure error={error} />
      </main>,
      root,
    );
    setTimeout(start, RETRY_MS);
  }
}

followTheme();
start();
