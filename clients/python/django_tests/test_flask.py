"""A `flask` command starts its worker inside an application context."""

import asyncio

from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy

from almanac import AsyncAlmanac

TIMEOUT = 60


def test_rollback_of_one_job_keeps_the_row_of_another(node, postgres):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"postgresql+psycopg://postgres@/postgres?host={postgres}&port=5432"
    db = SQLAlchemy(app)
    queue = node.client.queue("flask", attempts=1)

    @queue.task()
    def roll_back():
        db.session.rollback()
        db.session.execute(db.text("SELECT 1"))

    @queue.task()
    def store():
        db.session.execute(db.text("CREATE TABLE orders AS SELECT 17"))
        roll_back.enqueue().result(TIMEOUT)
        db.session.commit()

    with app.app_context(), node.client.start_serving([queue]):
        store.enqueue().result(TIMEOUT)
        assert db.engine.pool.checkedout() == 0
        assert db.session.scalar(db.text("TABLE orders")) == 17


def test_asyncio_jobs_have_their_own_application_context(node, caplog):
    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            await client.create_topic("flask-asyncio")
            client.start_worker("flask-asyncio", "g", lambda job: g.setdefault("job", job.id), results=True)
            for id in "ab":
                await client.publish("flask-asyncio", id=id)
                assert await client.result("flask-asyncio", "g", id=id, timeout=TIMEOUT) == id

    with Flask(__name__).app_context():
        g.job = "worker"
        asyncio.run(main())
    assert caplog.text.count("without the worker's job") == 1
