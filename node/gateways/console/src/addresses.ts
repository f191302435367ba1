// The addresses of the pages. They are in the fragment of the URL, so the node serves only one page.

export const address = (...path: string[]) => "#/" + path.map(encodeURIComponent).join("/");

export const go = (...path: string[]) => void (location.hash = address(...path));

/** A user may have typed the address, so a part with an invalid encoding is returned unchanged. */
function decoded(text: string) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export const currentPath = () => location.hash.replace(/^#\/?/, "").split("/").map(decoded);

/** What a page gets: the parts of the address behind its name. */
export type PageProps = { path: string[] };
