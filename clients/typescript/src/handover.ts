// Passes the writes of this client to the next holder of a lock or task, and takes those of the last one.

import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { CLOCK } from "./nodes.js";
import { nextNumber } from "./ordering.js";
import type { Signal } from "./scopes.js";
import { EMPTY, INCOMPLETE, merge } from "./token.js";
import type { Writes } from "./writes.js";

export const WRITES_MAY_BE_MISSING =
  "earlier writes may be missing, because a holder has died or its node is cut off: check what you read";

/** The node sends a grant once it has the earlier writes, which `clock` covers. */
export interface Grant {
  token: number;
  clock?: string;
  writes_may_be_missing?: boolean;
  mark?: string;
}

export class Handover {
  /** True if the next holder must be told that writes may be missing. */
  warns = false;
  /** A release does not wait for an update from before the grant, whose function may be the holder. */
  readonly granted = nextNumber();
  private gaps: number;

  constructor(
    private writes: Writes,
    grant: Grant,
  ) {
    writes.session.advance(undefined, grant.clock);
    this.gaps = writes.session.gaps;
  }

  /** The headers of a renewal, a release or a report. */
  get headers(): Record<string, string> {
    const { clock = EMPTY, gaps } = this.writes.session;
    return { [CLOCK]: this.warns || gaps !== this.gaps ? merge(INCOMPLETE, clock) : clock };
  }

  /** Waits a limited time for the queued writes. */
  async flush(ms = RELEASE_MS_MAX, signal?: Signal): Promise<void> {
    if (this.writes.length && !(await endsWithin(this.writes.flush(this.granted), ms, signal))) this.warns = true;
  }
}
