// Calls every method of Pets through the generated types, and prints what it gets.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";
import { ann, expensive, metresOf, nameOf, baseUrl, headers } from "./style.js";

const client = createClient<paths>({ baseUrl, headers });
const found: Record<string, unknown> = {};

type LeashEvent = paths["/Pets/leashes"]["post"]["responses"][200]["content"]["text/event-stream"];
type Leash = Exclude<LeashEvent, { data: string }>;
type Line = NonNullable<paths["/Pets/total"]["post"]["requestBody"]>["content"]["application/x-ndjson"];

function events(text: string | undefined): Leash[] {
  const blocks = text!.split("\n\n").filter((block) => block.startsWith("data: "));
  return blocks.map((block) => JSON.parse(block.slice("data: ".length)));
}

function lines(items: Line[]) {
  const text = items.map((item) => JSON.stringify(item)).join("\n");
  return { body: text, bodySerializer: () => text, headers: { "content-type": "application/x-ndjson" } };
}

const owner = (await client.POST("/Pets/save", { body: { owner: ann } })).data!;
const count: number = owner.count;
found.save = [nameOf(owner), count];
// @ts-expect-error: a result has no excluded field
found.password = owner.password ?? null;

const basket = { size: "small", price: 2.5 } as const;
found.order = expensive((await client.POST("/Pets/order", { body: { basket, count: 2 } })).data!);
const { error } = await client.POST("/Pets/order", { body: { basket, count: 4 } });
const left: number = error!.details![0].debug.left;
found.error = [error!.code, left, error!.details![0].debug.instead.size];
// @ts-expect-error: there is no such size
found.wrong = (await client.POST("/Pets/order", { body: { basket: { size: "huge", price: 1 } } })).response.status;

found.gift = metresOf((await client.POST("/Pets/gift", { body: { kind: "dog" } })).data!);
found.double = (await client.POST("/Pets/double", { body: { values: [[1, 2.5]] } })).data;
found.ping = (await client.POST("/Pets/ping", { body: {} })).data ?? null;

const leashes = await client.POST("/Pets/leashes", { body: { count: 2 }, parseAs: "text" });
found.leashes = events(leashes.data).map((leash) => leash.metres);
const two = lines([{ metres: 1 }, { metres: 2 }]);
found.total = (await client.POST("/Pets/total", { ...two, params: { query: { extra: 10 } } })).data;
found.stretch = events((await client.POST("/Pets/stretch", { ...two, parseAs: "text" })).data).map((one) => one.metres);

const file = { body: "abc", bodySerializer: () => "abc", headers: { "content-type": "application/octet-stream" } };
found.upload = (await client.POST("/Pets/upload", { ...file, params: { query: { name: "a b" } } })).data;
found.download = (await client.POST("/Pets/download", { body: { size: 3 }, parseAs: "text" })).data;
console.log(JSON.stringify(found));
