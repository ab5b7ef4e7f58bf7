// Writes the fixtures of zod 4: `node zod_models.mjs > zod.json`.
//
// Each model has a valid value, and for each path of a violation the fields that cause it. zod confirms both.

import assert from "node:assert";
import { z } from "zod";

const Address = z.object({ city: z.string(), zip: z.string().regex(/^\d{5}$/) }).meta({ id: "Address" });
const Line = z.object({ sku: z.string().min(1), quantity: z.int().positive() });
const Category = z.object({
  name: z.string().meta({ "x-index": true }),
  get children() {
    return z.array(Category);
  },
});
const line = { sku: "a", quantity: 1 };

const models = {
  User: [
    z.object({
      id: z.uuid(),
      email: z.email(),
      nickname: z.string().max(8).meta({ "x-unique": true }).nullable(),
      role: z.enum(["admin", "member"]).default("member").meta({ "x-index": true }),
      address: Address.nullish(),
    }),
    { id: "123e4567-e89b-42d3-a456-426614174000", email: "ada.l@example.com", nickname: null, role: "admin" },
    {
      id: { id: "123" },
      email: { email: "ada..l@example.com" },
      nickname: { nickname: "much too long" },
      "address.zip": { address: { city: "Bonn", zip: "5311" } },
    },
  ],
  Product: [
    z.object({ price: z.number().positive().multipleOf(0.01), stock: z.int(), sku: z.string().startsWith("p-") }),
    { price: 19.99, stock: 9007199254740991, sku: "p-1" },
    { price: { price: 19.995 }, stock: { stock: 9007199254740992 }, sku: { sku: "q-1" } },
  ],
  Order: [
    z.object({ placed: z.iso.datetime({ offset: true }), due: z.iso.date(), lines: z.array(Line).min(1) }),
    { placed: "2024-02-29T12:00:00.5+01:00", due: "2024-03-31", lines: [line] },
    {
      placed: { placed: "2023-02-29T12:00:00Z" },
      due: { due: "2024-04-31" },
      "lines[1].quantity": { lines: [line, { sku: "b", quantity: 0 }] },
    },
  ],
  Category: [
    Category,
    { name: "a", children: [{ name: "b", children: [] }] },
    { "children[0].children": { children: [{ name: "b" }] } },
  ],
  Event: [
    z.discriminatedUnion("kind", [
      z.object({ kind: z.literal("click"), x: z.number() }),
      z.object({ kind: z.literal("key"), code: z.string() }),
    ]),
    { kind: "click", x: 1 },
    { kind: { kind: "scroll" }, code: { kind: "key" }, x: { x: "left" } },
  ],
  Settings: [
    z.strictObject({
      limits: z.record(z.string().regex(/^[a-z]+$/), z.int32()),
      quotas: z.record(z.enum(["admin", "member"]), z.number()),
      extra: z.json(),
    }),
    { limits: { a: 1 }, quotas: { admin: 1, member: 2 }, extra: { a: [1, null, { b: true }] } },
    { "limits.A": { limits: { A: 1 } }, "limits.a": { limits: { a: 1.5 } }, other: { other: 1 } },
  ],
  Server: [
    z.object({ host: z.hostname(), address: z.union([z.ipv4(), z.ipv6()]), site: z.url(), key: z.base64() }),
    { host: "db-1.example.com", address: "fe80::1", site: "https://example.com/", key: "YQ==" },
    { host: { host: "-db" }, address: { address: "10.0.0.256" }, key: { key: "YQ=" } },
  ],
  Employee: [
    z.intersection(
      z.looseObject({ name: z.string().describe("The full name") }),
      z.looseObject({ phone: z.e164(), skills: z.array(z.string()).readonly() }),
    ),
    { name: "Ada", phone: "+4922812345", skills: [] },
    { name: { name: 1 }, phone: { phone: "0228" } },
  ],
  Article: [
    z
      .object({ slug: z.templateLiteral(["post-", z.number()]), rating: z.literal([1, 2, 3]), old: z.never().optional() })
      .catchall(z.string())
      .meta({ title: "Article", examples: [{ slug: "post-1", rating: 1 }] }),
    { slug: "post-7", rating: 2, note: "" },
    { slug: { slug: "page-7" }, rating: { rating: 4 }, old: { old: 1 }, note: { note: 1 } },
  ],
  Route: [
    z.object({ from: Address, to: Address.describe("The end"), stops: z.tuple([z.string()], z.number()) }),
    { from: { city: "Bonn", zip: "53111" }, to: { city: "Ulm", zip: "89073" }, stops: ["km", 1, 2] },
    { "to.city": { to: { zip: "89073" } }, "stops[0]": { stops: [1] }, "stops[1]": { stops: ["km", "far"] } },
    { target: "draft-7" },
  ],
};

const lines = Object.entries(models).map(([name, [model, valid, invalid, options]]) => {
  model.parse(valid);
  for (const [path, replaced] of Object.entries(invalid)) {
    assert(!model.safeParse({ ...valid, ...replaced }).success, `${name} accepts ${path}`);
  }
  return `"${name}": ${JSON.stringify({ schema: z.toJSONSchema(model, options), valid, invalid })}`;
});
console.log(`{\n${lines.join(",\n")}\n}`);
