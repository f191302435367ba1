// The admin API. Its routes and types are generated from the node's OpenAPI document (`npm run check-types`).

import { RequestError, adviceFor } from "./errors";
import type { components, paths } from "./openapi";
import { type Query, encode, sendSigned } from "./signing";

/** A node sends every field, also those that its clients may leave out. An omitted field reads like null. */
type Sent<T> = T extends object ? { [Name in keyof T]-?: Sent<Exclude<T[Name], undefined>> } : T;

/** A document of a response, by its name in the OpenAPI document. */
export type Schema<Name extends keyof components["schemas"]> = Sent<components["schemas"][Name]>;

type Routes = { [Path in keyof paths as Path extends `/admin/v1/${infer Rest}` ? Rest : never]: paths[Path] };
type Method = "get" | "put" | "post" | "delete";
type Route<M extends Method> = { [R in keyof Routes]: Routes[R][M] extends object ? R : never }[keyof Routes];
type Json<T> = T extends { content: { "application/json": infer Document } } ? Document : never;
type Part<T> = [NonNullable<T>] extends [never] ? {} : NonNullable<T>;
/** The parameters of the path and of the query. */
type Names<Call> = Call extends { parameters: infer All extends { path?: unknown; query?: unknown } }
  ? Part<All["path"]> & Part<All["query"]>
  : never;
type Body<Call> = Call extends { requestBody?: unknown } ? Json<NonNullable<Call["requestBody"]>> : never;
type Reply<Call> = Call extends { responses: { 200: infer R } } ? Sent<Json<R>> : never;
type Arguments<Call> =
  {} extends Names<Call> ? [names?: Names<Call>, body?: Body<Call>] : [names: Names<Call>, body?: Body<Call>];

/** An entry of the list that a route returns. The document has no names for some of these. */
export type Listed<R extends Route<"get">> = Reply<Routes[R]["get"]> extends (infer Entry)[] ? Entry : never;

async function send(method: string, route: string, names: Record<string, unknown> = {}, document?: unknown) {
  const path = "/admin/v1/" + route.replace(/\{(\w+)\}/g, (_, name) => encode(String(names[name])));
  const given = Object.entries(names).filter(
    ([name, value]) => !route.includes(`{${name}}`) && (value ?? null) !== null,
  );
  const query = Object.fromEntries(given.map(([name, value]) => [name, String(value)]));
  // A number would round the generation of a disk. So the pages have it as a string, which they only pass back.
  const isOfDisks = route.startsWith("vdisks");
  let body = document === undefined ? undefined : JSON.stringify(document);
  if (isOfDisks) body = body?.replace(/("(?:if_)?generation":)"(\d+)"/g, "$1$2");
  const headers: Query = body === undefined ? {} : { "content-type": "application/json" };
  const response = await sendSigned("meridian", { method: method.toUpperCase(), path, query, headers, body });
  const text = await response.text();
  if (response.ok) return JSON.parse(isOfDisks ? text.replace(/("generation":)(\d+)/g, '$1"$2"') : text);
  const isJson = response.headers.get("content-type")?.includes("json");
  const message = isJson ? JSON.parse(text).error : `HTTP ${response.status}: ${text.slice(0, 200)}`;
  throw new RequestError(response.status, message, adviceFor(response.status));
}

const caller =
  <M extends Method>(method: M) =>
  <R extends Route<M>>(route: R, ...[names, body]: Arguments<Routes[R][M]>): Promise<Reply<Routes[R][M]>> =>
    send(method, route as string, names as Record<string, unknown>, body);

/** Each takes a route, the values of its path and query, and a body: `admin.put("buckets/{bucket}", { bucket }, …)`. */
export const admin = { get: caller("get"), put: caller("put"), post: caller("post"), delete: caller("delete") };
