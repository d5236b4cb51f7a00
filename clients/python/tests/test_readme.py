"""Runs the README's examples, with only the endpoint replaced."""

import re
import signal
import subprocess
import sys
from pathlib import Path

README = Path(__file__).parent.with_name("README.md").read_text()
FIRST, *MIDDLE, LAST = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)
IMPORTS = "from datetime import timedelta\nfrom almanac import Almanac, Job\n"


def test_first_example_runs_a_job_and_stops_at_ctrl_c(almanac_node):
    command = [sys.executable, "-u", "-c", FIRST.replace("localhost:7402", almanac_node.endpoint)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as program:
        try:
            assert program.stdout.readline() == "reminding ada@example.com\n"
            program.send_signal(signal.SIGINT)
            assert (program.stdout.read(), program.wait()) == ("", 0)
        finally:
            program.kill()


def test_other_examples_run_in_order(almanac_node):
    variables = {"almanac": almanac_node.client}
    for example in IMPORTS, *MIDDLE:
        exec(example.replace("localhost:7402", almanac_node.endpoint), variables)


def test_example_of_a_test_passes(almanac_node):
    variables = {}
    workflow = next(example for example in MIDDLE if "@orders.workflow" in example)
    declarations = workflow.partition("with almanac.start_serving")[0]
    exec(IMPORTS + "almanac = Almanac()\n" + declarations + LAST, variables)
    variables["test_order_is_kept_after_a_week"](almanac_node)
