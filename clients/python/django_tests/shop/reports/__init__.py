import time

time.sleep(0.5)  # A slow import lets the other threads arrive meanwhile.

from shop.reports.daily import daily_report  # noqa: E402, F401
from shop.reports.weekly import weekly_report  # noqa: E402, F401
