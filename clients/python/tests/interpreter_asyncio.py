"""An asyncio workflow that interprets the programs of internal/test/clients/program."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from interpreter import IGNORING_FOR, Joined, State, Statement, children_text, seconds, signal_text, step_options

from almanac import AsyncAlmanac, AsyncFlow, AsyncTask, AsyncTransaction, Cancelled


async def serve(almanac: AsyncAlmanac, settings: dict[str, Any]) -> None:
    queue = almanac.queue(settings["name"])

    @queue.workflow(attempts=settings.get("attempts", 5))
    async def program(flow: AsyncFlow, job: dict[str, Any]) -> str:
        state = State(settings, job, almanac.current_job().id)
        with state.raising_groups():
            await Interpreter(program, flow, state).run(state.main, "")
        if next_run := state.next_run():
            return flow.restart(next_run)
        return state.seen

    await almanac.serve([queue], concurrency=10)


async def settle(branches: Iterable[Awaitable[Any]]) -> list[Any]:
    """Wait for all branches, and then raise a cancel, or else the first listed error."""
    outcomes = await asyncio.gather(*branches, return_exceptions=True)
    for kind in Cancelled, BaseException:
        for outcome in outcomes:
            if isinstance(outcome, kind):
                raise outcome
    return outcomes


@dataclass
class Interpreter:
    workflow: "AsyncTask[..., str]"
    flow: AsyncFlow
    state: State

    async def run(self, s: Statement, suffix: str) -> None:
        body = s.get("body", [])
        match s["op"]:
            case "sequence":
                for part in body:
                    await self.run(part, suffix)
            case "loop":
                for i in range(s["times"]):
                    await self.run(body[0], f"{suffix}-{i}")
            case "if":
                await self.run(self.state.choose(body), suffix)
            case "catch" | "saga":
                try:
                    await self.run(body[0], suffix)
                except Exception:
                    await self.run(body[1], suffix)
                    if s["op"] == "saga":
                        raise
            case "joined":
                try:
                    await self.run(body[0], suffix)
                except Exception as error:
                    try:
                        await self.run(body[1], suffix)
                    except Exception as second:
                        raise Joined(error, second) from None
                    raise
            case "restart":
                await self.run(body[0], suffix)
            case "finally":
                try:
                    await self.run(body[0], suffix)
                finally:
                    await self.run(body[1], suffix)
            case "added":
                if self.state.is_deployed(s, self.flow.changed):
                    await self.run(body[0], suffix)
            case "join":
                await asyncio.gather(*(self.run(part, suffix) for part in body))
            case "settle":
                await settle(self.run(part, suffix) for part in body)
            case "race" | "select":
                branches = [asyncio.create_task(self.run(part, suffix)) for part in body]
                winners, losers = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
                if s["op"] == "select":
                    for loser in losers:
                        loser.cancel()
                winners.pop().result()
            case _:
                with self.state.seeing_failures():
                    self.state.see(await self.call(s, suffix))

    async def call(self, s: Statement, suffix: str) -> str:
        name: str = s.get("name", "") + suffix
        match s["op"]:
            case "step":
                return await self.limited(s).step(name, self.step(s, name), **step_options(s))
            case "transaction":
                return await self.limited(s).transaction(name, self.transaction(s, name), **step_options(s))
            case "sleep":
                await self.flow.sleep(name, seconds(s))
                return name
            case "receive":
                return signal_text(await self.flow.receive(s["signals"], timeout=seconds(s) or None))
            case "children":
                calls = [self.workflow.prepare(child) for child in self.state.children(s, name)]
                return children_text(await self.flow.run_all(name, calls))
            case "all":
                return ",".join(await settle(self.call(step, suffix) for step in s["body"]))
        raise ValueError(f"unknown statement {s['op']}")

    def limited(self, s: Statement) -> AsyncFlow:
        return self.flow.using(timeout=seconds(s)) if s.get("ms") else self.flow

    def effect(self, s: Statement, name: str) -> Callable[[str], Awaitable[str]]:
        report = self.state.effect(s, name)

        async def hang(key: str) -> str:
            report(key)  # On a thread, the report could arrive after the step's failure.
            if s["hangs"] == "heeding":
                await asyncio.Event().wait()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await asyncio.sleep(IGNORING_FOR)
            return name

        return hang if s.get("hangs") else lambda key: asyncio.to_thread(report, key)

    def step(self, s: Statement, name: str) -> Callable[[], Awaitable[str]]:
        effect = self.effect(s, name)
        return lambda: effect(self.flow.step_key)

    def transaction(self, s: Statement, name: str) -> Callable[[AsyncTransaction], Awaitable[str]]:
        effect = self.effect(s, name)
        key = self.state.counter(name)

        async def count(tx: AsyncTransaction) -> str:
            # The time limit could end a read, and so prevent the effect.
            entry = None if s.get("hangs") else await tx.get(key)
            tx.put(key, int(entry.value) + 1 if entry else 1)
            return await effect("")

        return count
