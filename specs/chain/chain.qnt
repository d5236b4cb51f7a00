// A specification of chain replication, as internal/statemachine/chain, internal/statemachine/allocator and the node
// leases implement it together. README.md explains how to run it, and lists its simplifications.
module chain {
  // Three things take more than one step. Placement decides on a record before it writes it, a save reaches the disk
  // before the replica is notified, and a node and placement each have their own view of a lease. All other actions
  // are atomic.

  pure val REPLICAS = 1.to(4)
  pure val WRITES = 5   // the maximum number of client writes
  pure val EPOCHS = 9   // the maximum number of epochs

  // An entry is either a client write or a configuration. Its field `what` is the write's number, or the negated epoch.
  type Entry = { term: int, what: int }
  type Role = Out | Syncing | Joining | Serving

  // A record is the chain's membership in one epoch. The path lists the replicas that writes pass through, head first.
  type Record = { term: int, path: List[int], roles: int -> Role }

  // The state that a replica reports to its neighbours in an epoch. It only grows within an epoch, so a delayed, lost
  // or duplicated message carries no more information than the newest one.
  type Message = {
    log: List[Entry],  // the prefix that is known to match the head's log
    saved: int,        // the number of entries that this replica and all its predecessors have saved
    commit: int,
  }

  type Replica = {
    epoch: int,        // the latest epoch that it has entered
    active: bool,
    log: List[Entry],  // the accepted entries
    disk: List[Entry], // the durable entries
    knownSaved: int,   // the number of entries that the replica knows to be durable
    verified: int,     // the number of entries that are known to match the head's
    above: int,        // the number of entries that all its predecessors have saved
    commit: int,
  }

  type State = {
    records: List[Record],        // the written records, starting with epoch 1
    decided: List[Record],        // the next record, if placement has decided on it but not written it
    replicas: int -> Replica,
    past: (int, int) -> Message,  // by epoch and replica, the last message before the replica left the epoch
    granted: int -> int,          // a replica's epoch when its node requested the lease; 0 if placement knows of none
    held: int -> bool,            // whether the node holds the lease that was granted
    committed: List[Entry],       // every entry that any replica has ever committed
    written: int,
  }

  var s: State

  pure def min(a: int, b: int): int = if (a < b) a else b
  pure def max(a: int, b: int): int = if (a > b) a else b
  pure def upTo(log: List[Entry], n: int): List[Entry] = log.slice(0, n)

  // The length of the longest common prefix of two logs.
  pure def common(a: List[Entry], b: List[Entry]): int =
    range(0, min(a.length(), b.length())).foldl(0, (n, i) => if (n == i and a[i] == b[i]) i + 1 else n)

  pure def latest(now: State): int = now.records.length()
  pure def record(now: State, epoch: int): Record = now.records[epoch - 1]
  pure def headOf(r: Record): int = r.path[0]
  pure def tailOf(r: Record): int = r.path[r.path.length() - 1]
  pure def place(r: Record, x: int): int = r.path.indices().filter(i => r.path[i] == x).fold(-1, (_, i) => i)

  // The replica that sends entries to x, or 0 if there is none.
  pure def before(r: Record, x: int): int =
    if (place(r, x) > 0) r.path[place(r, x) - 1]
    else if (r.roles.get(x) == Syncing) tailOf(r)
    else 0

  // The next replica in the write path, or 0 if there is none.
  pure def after(r: Record, x: int): int =
    if (place(r, x) >= 0 and place(r, x) + 1 < r.path.length()) r.path[place(r, x) + 1] else 0

  pure def applied(r: Replica): int = min(r.commit, r.knownSaved)

  // A replica is effective once it has applied the entry that configures its epoch.
  pure def effective(r: Replica): bool =
    r.epoch == 1 or upTo(r.log, applied(r)).select(e => e.what == -r.epoch).length() > 0

  // The index up to which x and all its predecessors have saved the head's log, given that x has saved `saved` entries.
  pure def durable(now: State, x: int, saved: int): int = {
    val r = now.replicas.get(x)
    val own = min(saved, r.verified)
    if (headOf(record(now, r.epoch)) == x) own else min(own, r.above)
  }

  pure def currentMessage(now: State, x: int): Message = {
    val r = now.replicas.get(x)
    { log: upTo(r.log, r.verified), saved: durable(now, x, common(r.disk, r.log)), commit: r.commit }
  }

  pure def lastMessage(now: State, epoch: int, x: int): Message = {
    val r = now.replicas.get(x)
    if (r.active and r.epoch == epoch) currentMessage(now, x) else now.past.get((epoch, x))
  }

  pure def commitTo(now: State, x: int, index: int): State = {
    val r = now.replicas.get(x)
    val n = min(index, r.log.length())
    if (n <= r.commit) now
    else {
      val log = upTo(r.log, n)
      val extends = common(log, now.committed) == now.committed.length()
      { ...now, replicas: now.replicas.set(x, { ...r, commit: n }), committed: if (extends) log else now.committed }
    }
  }

  // The tail commits the entries that the whole write path has saved.
  pure def advance(now: State, x: int): State = {
    val r = now.replicas.get(x)
    if (r.active and tailOf(record(now, r.epoch)) == x) commitTo(now, x, durable(now, x, r.knownSaved)) else now
  }

  // Replicas -----------------------------------------------------------------------------------------------------

  pure def leave(now: State, x: int): State = {
    val r = now.replicas.get(x)
    if (not(r.active)) now
    else { ...now,
      past: now.past.put((r.epoch, x), currentMessage(now, x)),
      replicas: now.replicas.set(x, { ...r, active: false, verified: 0, above: 0 }),
    }
  }

  // A term has one head, and ends when that head restarts. A different head, or the same one after a crash, needs a
  // record with a new term.
  pure def install(now: State, x: int, epoch: int): State = {
    val entered = record(now, epoch)
    val r = now.replicas.get(x)
    val keepsTerm = r.active and headOf(record(now, r.epoch)) == x and record(now, r.epoch).term == entered.term
    val gone = leave(now, x)
    val arrived = { ...gone.replicas.get(x), epoch: epoch, active: entered.roles.get(x) != Out, verified: r.commit }
    val installed =
      if (headOf(entered) != x) arrived
      else if (entered.term != epoch and not(keepsTerm)) { ...arrived, active: false, verified: 0 }
      else {
        val log = r.log.append({ term: entered.term, what: -epoch })
        { ...arrived, log: log, verified: log.length() }
      }
    { ...gone, replicas: gone.replicas.set(x, installed) }
  }

  pure def write(now: State, x: int): State = {
    val r = now.replicas.get(x)
    val log = r.log.append({ term: record(now, r.epoch).term, what: now.written + 1 })
    { ...now, written: now.written + 1, replicas: now.replicas.set(x, { ...r, log: log, verified: log.length() }) }
  }

  // x appends the next entry from its predecessor, and truncates local entries that conflict with it.
  pure def receive(now: State, x: int): State = {
    val r = now.replicas.get(x)
    val n = r.verified
    val from = lastMessage(now, r.epoch, before(record(now, r.epoch), x)).log
    if (from.length() <= n or (n > 0 and from[n - 1].term != r.log[n - 1].term)) now
    else {
      val same = r.log.length() > n and r.log[n].term == from[n].term
      val log = if (same) r.log else upTo(r.log, n).append(from[n])
      { ...now, replicas: now.replicas.set(x, { ...r, log: log, verified: n + 1, knownSaved: min(r.knownSaved, common(r.log, log)) }) }
    }
  }

  pure def learnSaved(now: State, x: int): State = {
    val r = now.replicas.get(x)
    val saved = lastMessage(now, r.epoch, before(record(now, r.epoch), x)).saved
    advance({ ...now, replicas: now.replicas.set(x, { ...r, above: max(r.above, saved) }) }, x)
  }

  // The commit index propagates from the tail towards the head, and from the tail to the syncing replicas.
  pure def learnCommit(now: State, x: int): State = {
    val r = now.replicas.get(x)
    val within = record(now, r.epoch)
    if (within.roles.get(x) == Syncing) commitTo(now, x, min(r.verified, lastMessage(now, r.epoch, tailOf(within)).commit))
    else if (after(within, x) != 0) commitTo(now, x, lastMessage(now, r.epoch, after(within, x)).commit)
    else now
  }

  pure def save(now: State, x: int): State = {
    val r = now.replicas.get(x)
    { ...now, replicas: now.replicas.set(x, { ...r, disk: r.log }) }
  }

  pure def saved(now: State, x: int): State = {
    val r = now.replicas.get(x)
    advance({ ...now, replicas: now.replicas.set(x, { ...r, knownSaved: common(r.disk, r.log) }) }, x)
  }

  // A crash preserves the disk, but the replica may lose its commit index. Its node loses the lease.
  pure def crash(now: State, x: int, commit: int): State = {
    val gone = leave(now, x)
    val r = gone.replicas.get(x)
    val known = min(commit, min(r.commit, common(r.disk, r.log)))
    { ...gone,
      replicas: gone.replicas.set(x, { ...r, log: r.disk, knownSaved: r.disk.length(), commit: known }),
      held: gone.held.set(x, false),
    }
  }

  // Placement and leases -----------------------------------------------------------------------------------------

  // The replicas that a proposed record would remove from the write path.
  pure def leaving(now: State, proposed: Record): Set[int] =
    REPLICAS.filter(x => place(record(now, latest(now)), x) >= 0 and place(proposed, x) < 0)

  // Whether a replica can no longer serve reads: it has confirmed that it is fenced, or its node's lease has expired.
  pure def cannotRead(now: State, x: int): bool = {
    val r = now.replicas.get(x)
    now.granted.get(x) == 0 or (not(r.active) and r.epoch >= latest(now))
  }

  pure def without(path: List[int], x: int): List[int] = path.select(y => y != x)

  // The records that may follow the latest one. `decide` sets their term.
  pure def candidates(now: State): Set[Record] = {
    val is = record(now, latest(now))
    val again = Set(is)
    val out = REPLICAS.map(x => { ...is, path: without(is.path, x), roles: is.roles.set(x, Out) })
    val sync = REPLICAS.filter(x => is.roles.get(x) == Out).map(x => { ...is, roles: is.roles.set(x, Syncing) })
    val join = tuples(REPLICAS.filter(x => is.roles.get(x) == Syncing), is.path.indices()).map(((x, i)) =>
      { ...is, path: is.path.slice(0, i + 1).append(x).concat(is.path.slice(i + 1, is.path.length())), roles: is.roles.set(x, Joining) })
    val serve = REPLICAS.filter(x => {
      val r = now.replicas.get(x)
      is.roles.get(x) == Joining and r.active and r.epoch == latest(now) and effective(r)
    }).map(x => { ...is, roles: is.roles.set(x, Serving) })
    val lead = is.path.indices().map(i => { ...is, path: [is.path[i]].concat(without(is.path, is.path[i])) })
    again.union(out).union(sync).union(join).union(serve).union(lead)
      .filter(proposed => proposed.path.length() > 0 and is.roles.get(headOf(proposed)) == Serving and proposed.roles.get(headOf(proposed)) == Serving)
  }

  pure def decide(now: State, proposed: Record): State = {
    val is = record(now, latest(now))
    val keepsTerm = headOf(proposed) == headOf(is) and now.replicas.get(headOf(proposed)).active
    { ...now, decided: [{ ...proposed, term: if (keepsTerm) is.term else latest(now) + 1 }] }
  }

  pure def publish(now: State): State = { ...now, records: now.records.concat(now.decided), decided: [] }

  // Placement grants a lease for a replica that is active in the latest epoch, or is inactive. It grants none for a
  // replica that is about to leave the write path.
  pure def mayGrant(now: State, x: int): bool = {
    val r = now.replicas.get(x)
    (not(r.active) or r.epoch == latest(now)) and not(now.decided.indices().exists(i => leaving(now, now.decided[i]).contains(x)))
  }

  pure def grant(now: State, x: int): State =
    { ...now, granted: now.granted.set(x, now.replicas.get(x).epoch), held: now.held.set(x, true) }

  // A lease is valid only in the epoch that the node reported when it requested the lease.
  pure def leased(now: State, x: int): bool = now.held.get(x) and now.granted.get(x) == now.replicas.get(x).epoch

  // Steps --------------------------------------------------------------------------------------------------------

  action init = {
    val first = { term: 1, path: [1, 2, 3], roles: Map(1 -> Serving, 2 -> Serving, 3 -> Serving, 4 -> Out) }
    s' = {
      records: [first], decided: [],
      replicas: REPLICAS.mapBy(x => { epoch: 1, active: x != 4, log: [], disk: [], knownSaved: 0, verified: 0, above: 0, commit: 0 }),
      past: tuples(1.to(EPOCHS), REPLICAS).mapBy(_ => { log: [], saved: 0, commit: 0 }),
      granted: REPLICAS.mapBy(_ => 0), held: REPLICAS.mapBy(_ => false), committed: [], written: 0,
    }
  }

  // The routine actions of replicas. Those that forward entries are repeated, so that a random run makes progress.
  pure val WORK = ["write", "receive", "receive", "receive", "save", "save", "save completes", "save completes",
    "learn saved index", "learn saved index", "learn commit index"]

  // Performs an action on replica x. The state is unchanged if x is inactive or the action is not enabled.
  pure def work(now: State, x: int, what: str): State = {
    val r = now.replicas.get(x)
    if (not(r.active)) now
    else if (what == "write") { if (headOf(record(now, r.epoch)) == x and now.written < WRITES) write(now, x) else now }
    else if (what == "save") save(now, x)
    else if (what == "save completes") saved(now, x)
    else if (what == "learn commit index") learnCommit(now, x)
    else if (before(record(now, r.epoch), x) == 0) now
    else if (what == "learn saved index") learnSaved(now, x)
    else receive(now, x)
  }

  action coordinate: bool =
    if (s.decided != []) s' = publish(s)
    else {
      nondet proposed = candidates(s).oneOf()
      s' = if (latest(s) < EPOCHS and leaving(s, proposed).forall(x => cannotRead(s, x))) decide(s, proposed) else s
    }

  // Most steps forward entries, and failures are rare, so that a random run makes progress.
  action step: bool = {
    nondet x = REPLICAS.oneOf()
    nondet what = 1.to(30).oneOf()
    nondet epoch = 1.to(EPOCHS).oneOf()
    val known = min(epoch, latest(s)) // usually the latest epoch
    if (what <= 22) s' = work(s, x, WORK[what % WORK.length()])
    else if (what <= 26) s' = { if (known > s.replicas.get(x).epoch) install(s, x, known) else s }
    else if (what == 27) coordinate
    else if (what == 28) s' = { if (mayGrant(s, x)) grant(s, x) else s }
    else if (what == 29) s' = { ...s, granted: s.granted.set(x, 0), held: s.held.set(x, false) }
    else s' = { if (epoch <= 2) crash(s, x, s.replicas.get(x).commit * (epoch - 1)) else s }
  }

  // Invariants ---------------------------------------------------------------------------------------------------

  val oneEntryPerMark = tuples(REPLICAS, REPLICAS).forall(((x, y)) => {
    val a = s.replicas.get(x).log
    val b = s.replicas.get(y).log
    a.indices().intersect(b.indices()).forall(i => a[i].term == b[i].term implies a[i] == b[i])
  })

  val agreement = REPLICAS.forall(x => {
    val r = s.replicas.get(x)
    common(r.log, s.committed) >= min(r.commit, s.committed.length())
  })

  val servingHoldCommitted = REPLICAS.forall(x =>
    record(s, latest(s)).roles.get(x) == Serving implies common(s.replicas.get(x).disk, s.committed) == s.committed.length())

  val cleanReadsAreNewest = REPLICAS.forall(x => {
    val r = s.replicas.get(x)
    val clean = r.active and record(s, r.epoch).roles.get(x) == Serving and leased(s, x) and applied(r) == r.log.length()
    clean implies applied(r) >= s.committed.length()
  })

  val tailKnowsCommitted = REPLICAS.forall(x => {
    val r = s.replicas.get(x)
    (r.active and tailOf(record(s, r.epoch)) == x and leased(s, x) and effective(r)) implies r.commit >= s.committed.length()
  })

  val headPromisesHold = REPLICAS.forall(x => {
    val r = s.replicas.get(x)
    (r.active and headOf(record(s, r.epoch)) == x and leased(s, x)) implies r.log.length() >= s.committed.length()
  })

  val sound = oneEntryPerMark and agreement and servingHoldCommitted and cleanReadsAreNewest and tailKnowsCommitted and headPromisesHold

  // Scenario -------------------------------------------------------------------------------------------------------

  // Runs all replicas until every entry is committed everywhere.
  pure def settle(now: State): State =
    range(0, 6).foldl(now, (round, _) => range(1, 5).foldl(round, (each, x) => WORK.foldl(each, (n, what) =>
      if (what == "write") n else work(n, x, what))))

  pure def reconfigure(now: State, proposed: Record): State = {
    val written = publish(decide(now, proposed))
    settle(range(1, 5).foldl(written, (n, x) => install(n, x, latest(n))))
  }

  pure def withRole(now: State, x: int, role: Role): Record = {
    val is = record(now, latest(now))
    { ...is, roles: is.roles.set(x, role) }
  }

  // The head crashes, the other replicas continue, and the former head rejoins as the tail.
  run headDiesTest = {
    init
      .then(s' = settle(write(s, 1)))
      .expect(s.committed.length() == 1 and applied(s.replicas.get(3)) == 1)
      .then(s' = crash(s, 1, 0))
      .then(s' = reconfigure(s, { ...withRole(s, 1, Out), path: [2, 3] }))
      .then(s' = settle(write(s, 2)))
      .expect(s.committed.select(e => e.what > 0).length() == 2 and s.replicas.get(1).log.length() == 1)
      .then(s' = reconfigure(s, withRole(s, 1, Syncing)))
      .then(s' = reconfigure(s, { ...withRole(s, 1, Joining), path: [2, 3, 1] }))
      .expect(candidates(s).contains(withRole(s, 1, Serving)))
      .then(s' = reconfigure(s, withRole(s, 1, Serving)))
      .expect(applied(s.replicas.get(1)) == s.committed.length() and s.committed.length() == 6)
  }
}
