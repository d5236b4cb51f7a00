import os

INSTALLED_APPS = ["almanac.django", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.environ["SHOP_POSTGRES"],
        "PORT": 5432,
        "NAME": "postgres",
        "USER": "postgres",
        "CONN_MAX_AGE": None,
        "CONN_HEALTH_CHECKS": True,
    }
}
DATABASES["other"] = dict(DATABASES["default"])
CLIENT = {"endpoints": os.environ["SHOP_ALMANAC"]}
TASKS = {
    "default": {
        "BACKEND": "almanac.django.AlmanacBackend",
        "QUEUES": ["urgent", "default"],
        "OPTIONS": {
            "CLIENT": CLIENT,
            "QUEUES": {"default": {"attempts": 1}},
            "TASKS": {
                "shop.tasks.fail_until": {"attempts": 2, "backoff": 0.001, "max_backoff": 0.001},
                "shop.tasks.step_in_atomic": {"attempts": 2, "backoff": 0.001},
                "shop.tasks.throttled": {"attempts": 2, "backoff": 0.001},
                "shop.tasks.tick": {"cron": "@daily", "overlap": False},
                "shop.workflows.order": {"attempts": 2, "backoff": 0.001},
                "shop.workflows.audit": {"cron": "@yearly", "expires": 3600},
            },
        },
    },
    "outbox": {
        "BACKEND": "almanac.django.AlmanacBackend",
        "OPTIONS": {"CLIENT": CLIENT, "OUTBOX": "default"},
    },
}
