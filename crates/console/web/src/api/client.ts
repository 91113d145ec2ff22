// The gRPC-Web clients. Every call passes one interceptor, so no screen can overlook a failed verification.
import { createClient, type Interceptor, type Transport } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";
import { signal } from "@preact/signals";
import { AccountService } from "../gen/coffer/v1/account_pb";
import { AuditService } from "../gen/coffer/v1/audit_pb";
import { ClusterService } from "../gen/coffer/v1/cluster_pb";
import { FilesService } from "../gen/coffer/v1/files_pb";
import { PeersService } from "../gen/coffer/v1/peers_pb";
import { PermissionsService } from "../gen/coffer/v1/permissions_pb";
import { TransferService } from "../gen/coffer/v1/transfers_pb";
import { isSessionOver, isVerificationFailure, messageOf, reasonOf } from "./errors";

const FAILURES_MAX = 20;

export const token = signal(sessionStorage.getItem("token") ?? "");
/** The last token whose session the server has reported as over. */
export const rejected = signal<{ token: string } | null>(null);
/** Failed verifications. They are shown until the tab is closed. */
export const verificationFailures = signal<string[]>(JSON.parse(sessionStorage.getItem("failures") ?? "[]"));

export function noteVerificationFailure(text: string): void {
  const known = verificationFailures.peek();
  if (known.includes(text) || known.length >= FAILURES_MAX) return;
  verificationFailures.value = [...known, text];
  sessionStorage.setItem("failures", JSON.stringify(verificationFailures.peek()));
}

const observe: Interceptor = (next) => async (request) => {
  const used = token.peek();
  if (used) request.header.set("authorization", `Bearer ${used}`);
  try {
    const response = await next(request);
    if ("verificationFailures" in response.message) {
      (response.message.verificationFailures as string[]).forEach(noteVerificationFailure);
    }
    return response;
  } catch (error) {
    if (isVerificationFailure(reasonOf(error))) noteVerificationFailure(messageOf(error));
    if (isSessionOver(error)) rejected.value = { token: used };
    throw error;
  }
};

export function transport(send?: typeof fetch): Transport {
  return createGrpcWebTransport({ baseUrl: location.origin, interceptors: [observe], fetch: send });
}

const shared = transport();
export const api = {
  account: createClient(AccountService, shared),
  audit: createClient(AuditService, shared),
  cluster: createClient(ClusterService, shared),
  files: createClient(FilesService, shared),
  peers: createClient(PeersService, shared),
  permissions: createClient(PermissionsService, shared),
  transfers: createClient(TransferService, shared),
};
