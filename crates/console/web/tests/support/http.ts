// Requests with full control over their headers, as a program other than the app sends them.
import { readFileSync } from "node:fs";
import { type IncomingHttpHeaders, request as plain } from "node:http";
import { request as secure } from "node:https";
import type { DescService } from "@bufbuild/protobuf";
import { createClient } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

export class Server {
  constructor(
    readonly origin: string,
    private readonly ca: string,
  ) {}

  fetch(path: string, headers: Record<string, string> = {}, body?: Uint8Array) {
    return new Promise<{ status: number; headers: IncomingHttpHeaders; body: Buffer }>((done, fail) => {
      const options = { method: body ? "POST" : "GET", headers, ca: readFileSync(this.ca), agent: false };
      const request = (this.origin.startsWith("https") ? secure : plain)(this.origin + path, options, (response) => {
        const parts: Buffer[] = [];
        response.on("data", (part) => parts.push(part)).on("error", fail);
        response.on("end", () =>
          done({ status: response.statusCode ?? 0, headers: response.headers, body: Buffer.concat(parts) }),
        );
      });
      request.on("error", fail).end(body);
    });
  }

  client<S extends DescService>(service: S, token = "") {
    const send: typeof fetch = async (url, init) => {
      const headers = {
        ...Object.fromEntries(new Headers(init?.headers)),
        origin: this.origin,
        ...(token && { authorization: `Bearer ${token}` }),
      };
      const answer = await this.fetch(String(url), headers, init?.body as Uint8Array);
      return new Response(new Uint8Array(answer.body), {
        status: answer.status,
        headers: answer.headers as Record<string, string>,
      });
    };
    return createClient(service, createGrpcWebTransport({ baseUrl: "", fetch: send }));
  }
}
