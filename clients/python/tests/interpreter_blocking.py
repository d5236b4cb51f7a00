"""A blocking workflow that interprets the programs of internal/test/clients/program."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from interpreter import IGNORING_FOR, Joined, State, Statement, children_text, seconds, signal_text, step_options

from almanac import Almanac, Flow, Task, Transaction


def serve(almanac: Almanac, settings: dict[str, Any]) -> None:
    queue = almanac.queue(settings["name"])

    @queue.workflow(attempts=settings.get("attempts", 5))
    def program(flow: Flow, job: dict[str, Any]) -> str:
        state = State(settings, job, almanac.current_job().id)
        with state.raising_groups():
            Interpreter(almanac, program, flow, state).run(state.main, "")
        if next_run := state.next_run():
            return flow.restart(next_run)
        return state.seen

    almanac.serve([queue], concurrency=10)


@dataclass
class Interpreter:
    almanac: Almanac
    workflow: "Task[..., str]"
    flow: Flow
    state: State

    def run(self, s: Statement, suffix: str) -> None:
        body = s.get("body", [])
        match s["op"]:
            case "sequence":
                for part in body:
                    self.run(part, suffix)
            case "loop":
                for i in range(s["times"]):
                    self.run(body[0], f"{suffix}-{i}")
            case "if":
                self.run(self.state.choose(body), suffix)
            case "catch" | "saga":
                try:
                    self.run(body[0], suffix)
                except Exception:
                    self.run(body[1], suffix)
                    if s["op"] == "saga":
                        raise
            case "joined":
                try:
                    self.run(body[0], suffix)
                except Exception as error:
                    try:
                        self.run(body[1], suffix)
                    except Exception as second:
                        raise Joined(error, second) from None
                    raise
            case "restart":
                self.run(body[0], suffix)
            case "finally":
                try:
                    self.run(body[0], suffix)
                finally:
                    self.run(body[1], suffix)
            case "added":
                if self.state.is_deployed(s, self.flow.changed):
                    self.run(body[0], suffix)
            case _:
                with self.state.seeing_failures():
                    self.state.see(self.call(s, suffix))

    def call(self, s: Statement, suffix: str) -> str:
        name: str = s.get("name", "") + suffix
        match s["op"]:
            case "step":
                return self.limited(s).step(name, self.step(s, name), **step_options(s))
            case "transaction":
                return self.limited(s).transaction(name, self.transaction(s, name), **step_options(s))
            case "sleep":
                self.flow.sleep(name, seconds(s))
                return name
            case "receive":
                return signal_text(self.flow.receive(s["signals"], timeout=seconds(s) or None))
            case "children":
                calls = [self.workflow.prepare(child) for child in self.state.children(s, name)]
                return children_text(self.flow.run_all(name, calls))
            case "all":
                steps = {step["name"] + suffix: self.step(step, step["name"] + suffix) for step in s["body"]}
                return ",".join(self.limited(s["body"][0]).all(steps, **step_options(s["body"][0])))
        raise ValueError(f"unknown statement {s['op']}")

    def limited(self, s: Statement) -> Flow:
        return self.flow.using(timeout=seconds(s)) if s.get("ms") else self.flow

    def effect(self, s: Statement, name: str) -> Callable[[str], str]:
        report = self.state.effect(s, name)

        def run(key: str) -> str:
            result = report(key)
            while s.get("hangs") == "heeding":
                self.almanac.current_job().raise_if_lost()
                time.sleep(0.01)
            if s.get("hangs") == "ignoring":
                time.sleep(IGNORING_FOR)
            return result

        return run

    def step(self, s: Statement, name: str) -> Callable[[], str]:
        effect = self.effect(s, name)
        return lambda: effect(self.flow.step_key)

    def transaction(self, s: Statement, name: str) -> Callable[[Transaction], str]:
        effect = self.effect(s, name)
        key = self.state.counter(name)

        def count(tx: Transaction) -> str:
            # The time limit could end a read, and so prevent the effect.
            entry = None if s.get("hangs") else tx.get(key)
            tx.put(key, int(entry.value) + 1 if entry else 1)
            return effect("")

        return count
