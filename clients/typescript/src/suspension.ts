/**
 * Unwinds a handler whose job goes to sleep. It is not a failure. The job sleeps even if the
 * handler catches it.
 */
export class Suspension extends Error {
  override name = "Suspension";
}
