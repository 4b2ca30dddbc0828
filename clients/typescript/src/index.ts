// The entry point for browsers. The manual is docs/data/clients.md in the repository.

export type { Cache, ComputeOptions, EntryOptions, Hit } from "./cache.js";
export type { ClaimOptions } from "./claims.js";
export { Client, type ClientOptions } from "./client.js";
export type { Delivery } from "./delivery.js";
export type { Document, Fields, NearestOptions, Neighbour, Operation, Receipt, WriteOptions } from "./documents.js";
export type { Splice } from "./documents.js";
export type { BatchWrite, IncrOptions, PatchOptions, PatchStep } from "./documents.js";
export { pack } from "./documents.js";
export { Behind, FolkmootError, LockLost, OutcomeUnknown, QueueFull, Refused } from "./errors.js";
export { TaskFailed, Unavailable, Untrusted } from "./errors.js";
export type { Capacity, Tasks, Vms, WorkerSpec, Workers } from "./fleet.js";
export type { Lock, LockGrant, LockHandler, LockOptions } from "./locks.js";
export type { Dropped, Inbox, InboxOptions, Message, Priority, SendOptions, Sent } from "./messages.js";
export type { CallOptions, RequestOptions } from "./nodes.js";
export type { CancelOptions, PushOptions, Queue, QueueClaimOptions, WorkOptions } from "./queues.js";
export type { ApiObject, Conflicts, History, Knowledge, KnowledgeOptions, Resolution } from "./resources.js";
export type { SchemaOptions, Schemas } from "./resources.js";
export type { Backoff } from "./retry.js";
export type { Change, Frame } from "./subscription.js";
export type { Requirements, Task } from "./tasks.js";
export type { Handler } from "./worker.js";
