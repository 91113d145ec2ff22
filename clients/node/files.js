// A minimal files API client: connection setup, authentication, structured errors and retries.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const folder = (path) => fileURLToPath(new URL(path, import.meta.url));
const { coffer, google } = grpc.loadPackageDefinition(
  protoLoader.loadSync(["coffer/v1/files.proto", "refusal.proto"], {
    includeDirs: [folder("../../proto"), folder(".")],
    // Keep snake_case field names. Otherwise they become `ifVersion` and so on, and a field written as
    // `if_version` is silently dropped.
    keepCase: true,
    longs: Number,
    enums: String,
    defaults: true,
    oneofs: true,
  }),
);

// Allows 4 MiB of content plus overhead; gRPC's default limit is 4 MiB in total.
const MESSAGE_BYTES_MAX = 6 << 20;
const DEADLINE_MS = 60_000;
// How long to retry a call that fails with OVERLOADED.
const RETRY_MS_MAX = 60_000;

/** A failed call. Match on `reason`, which is stable, rather than on the message. */
export class Refused extends Error {
  /** @param {grpc.ServiceError} error the underlying gRPC error */
  constructor(error) {
    super(error.details, { cause: error });
    this.code = error.code;
    this.reason = "";
    this.facts = {};
    /** Suggested retry delay in milliseconds; null if a retry would not help or the delay is unknown. */
    this.retryAfterMs = null;
    const [status] = error.metadata?.get("grpc-status-details-bin") ?? [];
    for (const detail of status ? google.rpc.Status.deserialize(status).details : []) {
      if (detail.type_url.endsWith("/google.rpc.ErrorInfo")) {
        const info = google.rpc.ErrorInfo.deserialize(detail.value);
        if (info.domain === "coffer") [this.reason, this.facts] = [info.reason, info.metadata];
      } else if (detail.type_url.endsWith("/google.rpc.RetryInfo")) {
        const { seconds, nanos } = google.rpc.RetryInfo.deserialize(detail.value).retry_delay;
        this.retryAfterMs = seconds * 1000 + nanos / 1e6;
      }
    }
  }
}

/**
 * Retries a call while it fails with `OVERLOADED`, which means that it had no effect. Other transient errors, such as
 * `CLUSTER_UNAVAILABLE`, are thrown because the call may already have taken effect.
 *
 * @template T
 * @param {() => Promise<T>} call
 * @returns {Promise<T>}
 */
export async function withRetries(call) {
  const end = Date.now() + RETRY_MS_MAX;
  for (;;) {
    try {
      return await call();
    } catch (error) {
      const passes = error instanceof Refused && error.reason === "OVERLOADED";
      if (!passes || error.retryAfterMs === null || Date.now() + error.retryAfterMs > end) throw error;
      await sleep(error.retryAfterMs);
    }
  }
}

/** A connection to a gateway, and the session of one user once `token` is set. */
export class Client {
  #stub;
  token = "";

  /**
   * @param {string} address host and port of a gateway
   * @param {string} caFile path of the cluster's CA certificate
   */
  constructor(address, caFile) {
    const credentials = grpc.credentials.createSsl(readFileSync(caFile));
    this.#stub = new coffer.v1.FilesService(address, credentials, {
      "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
      "grpc.max_send_message_length": MESSAGE_BYTES_MAX,
    });
  }

  /**
   * Makes a unary call.
   *
   * @param {string} method RPC name, such as `Put`
   * @param {object} request request fields, named as in the `.proto` file
   * @returns {Promise<any>} the response
   */
  call(method, request = {}) {
    return withRetries(
      () =>
        new Promise((resolve, reject) => {
          const metadata = new grpc.Metadata();
          if (this.token) metadata.set("authorization", `Bearer ${this.token}`);
          const options = { deadline: Date.now() + DEADLINE_MS };
          this.#stub[method](request, metadata, options, (error, answer) =>
            error ? reject(new Refused(error)) : resolve(answer),
          );
        }),
    );
  }

  close() {
    this.#stub.close();
  }
}
