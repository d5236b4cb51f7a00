"""Calls an SQL function in the open transaction of the application's database library.

Libraries are recognized by the names of their classes, so the package depends on none of them.
"""

import importlib
import inspect
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Literal, Protocol, TypedDict

from almanac._core.errors import causes_of
from almanac._core.options import check_options


class _HasCursor(Protocol):
    def cursor(self) -> Any: ...


class _Executes(Protocol):
    def execute(self, statement: Any, /) -> Any: ...


Connection = _HasCursor | _Executes
"""A connection of psycopg, psycopg2, asyncpg, Django or SQLAlchemy, or a session of SQLAlchemy."""

_Library = Literal["dbapi", "asyncpg", "sqlalchemy", "async sqlalchemy"]
_LIBRARIES: dict[tuple[str, str], _Library] = {
    ("asyncpg", "Connection"): "asyncpg",
    ("asyncpg", "PoolConnectionProxy"): "asyncpg",
    ("sqlalchemy", "Connection"): "sqlalchemy",
    ("sqlalchemy", "Session"): "sqlalchemy",
    ("sqlalchemy", "scoped_session"): "sqlalchemy",
    ("sqlalchemy", "AsyncConnection"): "async sqlalchemy",
    ("sqlalchemy", "AsyncSession"): "async sqlalchemy",
    ("sqlalchemy", "async_scoped_session"): "async sqlalchemy",
}
_UNDEFINED_FUNCTION = "42883"


@dataclass(frozen=True)
class Statement:
    """SQL with `{}` for each value. All are text, which every driver sends in the same way."""

    template: str
    values: Sequence[str | None]

    def sql(self, placeholder: str) -> str:
        """Fill in a library's placeholders, in which `{}` is the value's number."""
        numbers = range(1, len(self.values) + 1)
        return self.template.format(*(f"CAST({placeholder.format(number)} AS text)" for number in numbers))


def execute(database: Any, statement: Statement) -> None:
    library = _library_of(database)
    cursor: Any = database.cursor() if library == "dbapi" else None
    if library == "sqlalchemy":
        database.execute(_for_sqlalchemy(statement)).close()
    elif library == "dbapi" and not inspect.iscoroutinefunction(cursor.execute):
        with closing(cursor):
            cursor.execute(statement.sql("%s"), statement.values)
    else:
        raise TypeError("an asynchronous connection needs AsyncAlmanac, not Almanac")


async def execute_async(database: Any, statement: Statement) -> None:
    library = _library_of(database)
    cursor: Any = database.cursor() if library == "dbapi" else None
    if library == "async sqlalchemy":
        await database.execute(_for_sqlalchemy(statement))
    elif library == "asyncpg":
        await database.execute(statement.sql("${}"), *statement.values)
    elif library == "dbapi" and inspect.iscoroutinefunction(cursor.execute):
        async with cursor:
            await cursor.execute(statement.sql("%s"), statement.values)
    else:
        raise TypeError("AsyncAlmanac needs an asynchronous connection or session; a blocking one needs Almanac")


def is_missing_function(error: Exception) -> bool:
    """Django and SQLAlchemy wrap the driver's error, and psycopg2 calls its code `pgcode`."""
    codes = (getattr(cause, name, None) for cause in causes_of(error) for name in ("sqlstate", "pgcode"))
    return _UNDEFINED_FUNCTION in codes


def _library_of(database: object) -> _Library:
    for kind in database.__class__.__mro__:  # Unlike `type`, this sees through Flask's proxies.
        package = kind.__module__.partition(".")[0]
        if library := _LIBRARIES.get((package, kind.__name__)):
            return library
    if hasattr(database, "cursor"):
        return "dbapi"
    raise TypeError(
        f"`database` must be the connection or session of your transaction, not {type(database).__name__}; "
        "a pool or an engine would commit on another connection"
    )


def _for_sqlalchemy(statement: Statement) -> object:
    values = {f"p{number}": value for number, value in enumerate(statement.values, 1)}
    return importlib.import_module("sqlalchemy").text(statement.sql(":p{}")).bindparams(**values)


class DatabaseOption(TypedDict, total=False):
    """Unlike a parameter with a default, it distinguishes None from an omitted argument."""

    database: Connection | None


def database_of(transaction: object, options: DatabaseOption) -> Connection | None:
    check_options(options, DatabaseOption)
    database = options.get("database")
    check_destination(transaction, database)
    if "database" in options and not (database or transaction):
        raise TypeError(
            "`database` is None, so the call would take effect at once, and survive a rollback; "
            "pass the connection or session of your transaction, or omit the option"
        )
    return database


def check_destination(transaction: object, database: object) -> None:
    if transaction and database:
        raise ValueError("`transaction` and `database` must not both be set")
