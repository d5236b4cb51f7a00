import subprocess
import sys
from datetime import timedelta
from pathlib import Path


def test_unpaid_order_is_reminded_and_then_cancelled(almanac_node):
    command = [sys.executable, Path(__file__).with_name("orders.py"), almanac_node.endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        try:
            lines = (line.strip() for line in program.stdout)
            assert [next(lines) for _ in range(3)] == ["orders/1 is placed", "orders/2 is placed", "orders/2 is paid"]
            almanac_node.advance(timedelta(days=1))
            assert next(lines) == "orders/1 is reminded"
            almanac_node.advance(timedelta(days=2))
            assert list(lines) == ["orders/1 is cancelled"]
            assert program.wait() == 0
        finally:
            program.kill()
