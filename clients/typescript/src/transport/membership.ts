import { now, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, TransportError } from "../core/errors.js";
import { Failure } from "./retry.js";

/** How long a client waits for its other endpoints once one has responded. */
const surveyPatience = 500;
/** Another cluster replaces the client's only after this many surveys, because a load balancer may lead to both. */
const successionSurveys = 20;
const successionInterval = 150;
/** How often the client asks for the nodes' addresses, with a request that it sends anyway. */
const discoveryInterval = 1000;
/** After this time without a response, another program may be listening at a learned address. */
const proofLifetime = 5000;
/** Learned addresses are used if all endpoints have failed within this time. */
const failureMemory = 60_000;
/** How often the client first probes its endpoints while it uses a learned address. */
const firstReturnInterval = 1000;

/** The status with which a node rejects a request for another cluster. */
const misdirected = 421;

interface Identity {
  readonly address: string;
  /** It is empty if the node does not show its cluster's ID. */
  readonly id: string;
}

/** Asks an address for its cluster's ID, without credentials. It returns undefined if there is no response. */
export type Probe = (address: string) => Promise<string | undefined>;

/**
 * Keeps a client within one cluster, and learns of that cluster's other nodes. The manual's page
 * "Writing a client" has the rules.
 */
export class Membership {
  readonly endpoints: readonly string[];
  readonly #probe: Probe;
  readonly #allows: (address: string) => boolean;
  /** It is unset until an endpoint has responded. */
  #own: Identity | undefined;
  /** When a node last showed the ID of that cluster. */
  #seenAt = 0;
  #seekingSuccessor = false;
  #learned: string[] = [];
  /** Whether an endpoint has ever looked like a node. */
  #direct = false;
  #discoverAt = 0;
  #survey: Promise<AlmanacError | undefined> | undefined;
  readonly #probes = new Map<string, Promise<string | undefined>>();
  /** When each learned address last proved to be in the cluster. */
  readonly #provenAt = new Map<string, number>();
  /** When each endpoint last failed. */
  readonly #failedAt = new Map<string, number>();
  /** An endpoint that has responded to a probe since it last failed. */
  #recovered: string | undefined;
  #returnAt = 0;
  /** It doubles with each return, because a node that is cut off from the others responds to probes too. */
  #returnInterval = firstReturnInterval;

  /** `allows` reports whether the client's credentials may go to an address. */
  constructor(endpoints: readonly string[], probe: Probe, allows: (address: string) => boolean) {
    this.endpoints = endpoints;
    this.#probe = probe;
    this.#allows = allows;
  }

  /** Adds the headers that keep other clusters from executing a request, and that ask for the nodes. */
  addHeaders(headers: Record<string, string>): void {
    if (this.#own?.id) headers["almanac-cluster"] = this.#own.id;
    if (now() >= this.#discoverAt) headers["almanac-discover"] = "true";
  }

  /** Learns from the headers of a node's response. It throws a Failure if the node is in another cluster. */
  observe(address: string, status: number, id: string | undefined, nodes: string | undefined): void {
    if (id && !this.#own?.id) this.#own = { address, id };
    if (id && this.#own && id !== this.#own.id) {
      if (this.endpoints.includes(address)) void this.#seekSuccessor();
      const error = twoClusters(TransportError, "unavailable", { address, id }, this.#own);
      throw new Failure(error, status === misdirected ? "not sent" : "unknown");
    }
    if (id) this.#seenAt = now();
    if (id && status === misdirected) {
      throw new Failure(
        new TransportError("unavailable", `another cluster has replaced that of ${address}`),
        "not sent",
      );
    }
    if (this.#provenAt.has(address)) this.#provenAt.set(address, now());
    if (nodes !== undefined) this.#learn(nodes);
  }

  /** Reports whether a request may go to an address without `admit`. */
  admitted(address: string): boolean {
    if (!this.endpoints.includes(address)) return this.#isProven(address);
    return this.#own !== undefined || this.endpoints.length === 1;
  }

  /** Throws a Failure unless a request may go to an address. */
  async admit(address: string): Promise<void> {
    if (this.endpoints.includes(address)) {
      const conflict = await this.#shareSurvey();
      if (conflict) throw new Failure(conflict);
    } else if (!(await this.#prove(address))) {
      const message = `${address} has not shown that it belongs to the cluster of the client's endpoints`;
      const remedy = "check the nodes with `almanac cluster status`";
      throw new Failure(new TransportError("unavailable", message, { remedy }), "not sent");
    }
  }

  /** Returns the address to use after one has failed. It never waits for a learned one, which may be unreachable. */
  after(failed: string): string {
    const time = now();
    if (this.endpoints.includes(failed)) {
      this.#failedAt.set(failed, time);
      this.#recovered = undefined;
      this.#returnAt = time + this.#returnInterval;
    }
    this.#provenAt.delete(failed);
    const allFailed = this.endpoints.every((each) => time - (this.#failedAt.get(each) ?? -Infinity) < failureMemory);
    const spare = allFailed ? this.#learned : [];
    for (const address of spare) {
      if (!this.#isProven(address)) void this.#prove(address);
    }
    const ring = [...this.endpoints, ...spare.filter((address) => address === failed || this.#isProven(address))];
    return ring[(ring.indexOf(failed) + 1) % ring.length] as string;
  }

  /** Returns the address to use instead of a learned one once an endpoint works again, which may be a proxy. */
  preferred(address: string): string {
    if (this.endpoints.includes(address)) return address;
    if (this.#recovered) return this.#recovered;
    if (now() >= this.#returnAt) {
      this.#returnAt = now() + this.#returnInterval;
      for (const endpoint of this.endpoints) void this.#checkRecovery(endpoint);
    }
    return address;
  }

  async #checkRecovery(endpoint: string): Promise<void> {
    if ((await this.#identify(endpoint)) !== this.#own?.id || this.#recovered) return;
    this.#recovered = endpoint;
    this.#returnInterval = Math.min(2 * this.#returnInterval, failureMemory);
  }

  #learn(nodes: string): void {
    this.#discoverAt = now() + discoveryInterval;
    const scheme = this.endpoints.some((endpoint) => endpoint.startsWith("https:")) ? "https" : "http";
    const addresses = nodes.split(",").flatMap((node) => URL.parse(`${scheme}://${node}`)?.origin ?? []);
    // An endpoint with a path, or with a port that no node has, is a proxy or a tunnel. The client must not bypass it.
    const ports = new Set(addresses.map((address) => new URL(address).port));
    const isNode = ({ pathname, port }: URL): boolean => pathname === "/" && ports.has(port);
    this.#direct ||= this.endpoints.some((endpoint) => isNode(new URL(endpoint)));
    if (!this.#direct) return;
    this.#learned = addresses.filter((address) => !this.endpoints.includes(address) && this.#allows(address));
  }

  #isProven(address: string): boolean {
    return now() - (this.#provenAt.get(address) ?? -Infinity) < proofLifetime;
  }

  async #prove(address: string): Promise<boolean> {
    const id = await this.#identify(address);
    if (!id || id !== this.#own?.id) return false;
    this.#provenAt.set(address, now());
    return true;
  }

  #identify(address: string): Promise<string | undefined> {
    const ask = async (): Promise<string | undefined> => {
      const id = await this.#probe(address).finally(() => this.#probes.delete(address));
      if (id && id === this.#own?.id) this.#seenAt = now();
      return id;
    };
    const probe = this.#probes.get(address) ?? ask();
    this.#probes.set(address, probe);
    return probe;
  }

  #shareSurvey(): Promise<AlmanacError | undefined> {
    this.#survey ??= this.#collect().then((shown) => {
      this.#survey = undefined;
      return this.#choose(shown);
    });
    return this.#survey;
  }

  /** Returns what the endpoints that respond have shown. */
  async #collect(): Promise<Identity[]> {
    const shown: Identity[] = [];
    const { promise, resolve } = Promise.withResolvers<Identity[]>();
    let timer: NodeJS.Timeout | undefined;
    const ask = async (address: string): Promise<void> => {
      const id = await this.#identify(address);
      if (id === undefined) return;
      shown.push({ address, id });
      timer ??= startTimer(surveyPatience, () => resolve(shown));
    };
    void Promise.all(this.endpoints.map(ask)).then(() => resolve(shown));
    return promise.finally(() => stopTimer(timer));
  }

  /** Adopts the client's first cluster. */
  #choose(responses: Identity[]): AlmanacError | undefined {
    const shown = responses.filter(({ id }) => id);
    const [first] = shown;
    const rival = shown.find(({ id }) => id !== first?.id);
    if (first && rival) return twoClusters(AlmanacError, "invalid_argument", first, rival);
    this.#own ??= first ?? responses[0];
    return undefined;
  }

  /** Adopts another cluster if the endpoints keep showing it. */
  async #seekSuccessor(): Promise<void> {
    if (this.#seekingSuccessor) return;
    this.#seekingSuccessor = true;
    const successor = await this.#awaitSuccessor();
    this.#seekingSuccessor = false;
    if (!successor) return;
    this.#own = successor;
    this.#learned = [];
    this.#provenAt.clear();
  }

  /** It takes a majority of the endpoints, because a single node may have lost its disk while the others are down. */
  async #awaitSuccessor(): Promise<Identity | undefined> {
    const began = now();
    for (const address of this.#learned) void this.#identify(address);
    let successor: Identity | undefined;
    for (let i = 0; i < successionSurveys; i++) {
      await new Promise<void>((resolve) => startTimer(successionInterval, resolve).unref());
      const shown = (await this.#collect()).filter(({ id }) => id);
      successor ??= shown[0];
      const agreed = shown.every(({ id }) => id === successor?.id);
      if (!agreed || 2 * shown.length <= this.endpoints.length || this.#seenAt >= began) return undefined;
    }
    return successor;
  }
}

function twoClusters(kind: typeof AlmanacError, reason: string, a: Identity, b: Identity): AlmanacError {
  const shown = `${a.address} has shown the ID ${a.id}, and ${b.address} the ID ${b.id}`;
  const remedy =
    "correct the endpoints, or stop the node that has founded a second cluster; " +
    "if you have replaced the cluster, restart the client";
  return new kind(reason, `the endpoints belong to different clusters: ${shown}`, { remedy });
}
