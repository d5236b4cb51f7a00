"""An asyncio workflow that interprets the programs of internal/test/clients/program."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from interpreter import State, Statement, children_text, seconds, signal_text, step_options

from almanac import AsyncAlmanac, AsyncFlow, AsyncTask, AsyncTransaction, Cancelled


async def serve(almanac: AsyncAlmanac, settings: dict[str, Any]) -> None:
    queue = almanac.queue(settings["name"])

    @queue.workflow(attempts=settings.get("attempts", 5))
    async def program(flow: AsyncFlow, job: dict[str, Any]) -> str:
        state = State(settings, job["path"])
        await Interpreter(program, flow, state).run(job["main"], "")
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
                return await self.flow.step(name, self.step(s, name), **step_options(s))
            case "transaction":
                return await self.flow.transaction(name, self.transaction(s, name), **step_options(s))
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

    def step(self, s: Statement, name: str) -> Callable[[], Awaitable[str]]:
        effect = self.state.effect(s, name)
        return lambda: asyncio.to_thread(effect, self.flow.step_key)

    def transaction(self, s: Statement, name: str) -> Callable[[AsyncTransaction], Awaitable[str]]:
        effect = self.state.effect(s, name)
        key = self.state.counter(name)

        async def count(tx: AsyncTransaction) -> str:
            entry = await tx.get(key)
            tx.put(key, int(entry.value) + 1 if entry else 1)
            return await asyncio.to_thread(effect, "")

        return count
