import pytest

from almanac import AlmanacError


@pytest.mark.parametrize(
    ("cron", "remedy"),
    [
        ("0 0 9 ? * 2", "write mon if the rule is from Quartz, and otherwise tue"),
        ("0 0 9 ? * 2-6 *", "write mon-fri if the rule is from Quartz, and otherwise tue-sat"),
        ("0 9 ? * 7#3", "write sat#3 if the rule is from Quartz, and otherwise sun#3"),
    ],
)
def test_task_refuses_numbered_weekdays_from_quartz(almanac, cron, remedy):
    with pytest.raises(ValueError, match=remedy):
        almanac.queue("q").task(name="report", cron=cron)(lambda: None)


@pytest.mark.parametrize("cron", ["0 0 9 ? * mon#2", "0 0 9 ? * 0-4", "0 0 9 ? * */2", "0 9 * * 2", "0 0 9 2 * ?"])
def test_task_accepts_weekdays_with_one_meaning(almanac, cron):
    almanac.queue("q").task(name="report", cron=cron)(lambda: None)


def test_guard_cannot_order_a_value_against_a_bare_number(almanac, topic):
    with pytest.raises(AlmanacError, match="compare as text"):
        almanac.publish(topic, "x", only_if="debt value > 50")
    almanac.publish(topic, "x", only_if='debt value > "0050"')
