"""Typical models of an application that uses SQLModel, which itself only publishes their base class."""

import datetime as dt
import decimal

import sqlmodel


class Team(sqlmodel.SQLModel, table=True):
    """A table with a relationship and a JSON column."""

    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    tags: list[str] = sqlmodel.Field(default_factory=list, sa_type=sqlmodel.JSON)
    players: list[Player] = sqlmodel.Relationship()


class NewPlayer(sqlmodel.SQLModel):
    """A request."""

    name: str = sqlmodel.Field(max_length=9)
    team_id: int | None = sqlmodel.Field(default=None, foreign_key="team.id")


class Player(NewPlayer, table=True):
    """A table that inherits columns."""

    id: int | None = sqlmodel.Field(default=None, primary_key=True)


class Transfer(sqlmodel.SQLModel):
    """A response that contains a row."""

    player: Player
    day: dt.date
    fee: decimal.Decimal
