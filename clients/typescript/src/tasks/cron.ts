import { invalid } from "../core/errors.js";

/** Captures the weekdays of a rule whose day of the month is ?. */
const quartzWeekdays = /^\s*(?:\S+\s+){2,3}\?\s+\S+\s+(\S+)(?:\s+\*)?\s*$/;

/** Matches the numbers that are weekdays, and not steps or ordinals. */
const weekdayNumber = /(?<=^|[,-])\d+/g;

const weekdayNames = ["sun", "mon", "tue", "wed", "thu", "fri", "sat", "sun"];

/**
 * Rejects a rule in Quartz's style with numbers as its weekdays, which would run a day late. The
 * nodes reject it too, but a worker does not submit a rule that is stored already.
 */
export function checkWeekdays(cron: string): void {
  const weekdays = quartzWeekdays.exec(cron)?.[1] ?? "";
  const numbers = weekdays.match(weekdayNumber)?.map(Number);
  if (!numbers?.every((n) => n >= 1 && n <= 7)) return;
  const named = (sunday: number): string => weekdays.replace(weekdayNumber, (n) => weekdayNames[+n - sunday] ?? n);
  throw invalid(
    `the day of the week in the cron rule "${cron}" is ambiguous`,
    `write ${named(1)} if the rule is from Quartz, and otherwise ${named(0)}`,
  );
}
