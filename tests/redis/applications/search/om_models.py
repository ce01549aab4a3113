"""redis-om: models in hashes and in JSON, their queries, and the migrator that makes their indexes."""

import datetime
import os
import struct
from typing import Optional

from common import DIMENSIONS, FILMS, embed, eventually, run, same, url

os.environ["REDIS_OM_URL"] = url()

import aredis_om  # noqa: E402
from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, KNNExpression, Migrator, VectorFieldOptions  # noqa: E402

VECTOR = VectorFieldOptions.flat(VectorFieldOptions.TYPE.FLOAT32, DIMENSIONS, VectorFieldOptions.DISTANCE_METRIC.COSINE)


class Ticket(HashModel, index=True):
    title: str = Field(index=True)
    plot: str = Field(index=True, full_text_search=True)
    genre: str = Field(index=True)
    year: int = Field(index=True, sortable=True)
    code: Optional[str] = Field(None, index=False, expire=1)


class Studio(EmbeddedJsonModel, index=True):
    city: str = Field(index=True)


class Film(JsonModel, index=True):
    title: str = Field(index=True)
    plot: str = Field(index=True, full_text_search=True)
    genre: str = Field(index=True)
    year: int = Field(index=True, sortable=True)
    shown: datetime.datetime = Field(index=True, sortable=True)
    is_new: bool = Field(index=True)
    words: list[str] = Field(index=True)
    studio: Studio
    note: Optional[str] = Field(None, index=True)
    vector: list[float] = Field(index=True, vector_options=VECTOR)
    distance: Optional[float] = Field(None, index=False)


def titles(query):
    return " ".join(it.title for it in query.sort_by("year").all())


def queries(model):
    same(titles(model.find(model.genre == "sci-fi")), "Alien Inception Dune")
    same(titles(model.find((model.year < 1990) | (model.genre == "family"))), "Alien Up Coco")
    same(titles(model.find(~(model.genre == "sci-fi") & (model.year >= 2009))), "Up Coco")
    same(titles(model.find(model.title << ["Up", "Heat"], model.genre != "crime")), "Up")
    same(titles(model.find(model.plot % "fighting")), "Alien Dune")
    same(titles(model.find(model.title.startswith("Inc") | model.title.endswith("ne"))), "Inception Dune")
    same([it.year for it in model.find().sort_by("-year").page(1, 2)], [2017, 2010])
    same(model.find(model.year == 1995).only("title").first().title, "Heat")
    model.find(model.title == "Up").update(genre="a, b & c's")
    same(titles(model.find(model.genre == "a, b & c's")), "Up")
    model.find(model.genre == "sci-fi").delete()
    same((model.find().count(), len(list(model.all_pks()))), (3, 3))


def hashes():
    Ticket.add([Ticket(title=title, plot=text, genre=genre, year=year) for title, text, genre, year in FILMS])
    Migrator().run()
    queries(Ticket)
    ticket = Ticket(title="Secret", plot="none", genre="none", year=1, code="1234").save()
    eventually(lambda: Ticket.find(Ticket.title == "Secret").first().code is None)
    ticket.expire(1)
    eventually(lambda: Ticket.find().count() == 3)


def json():
    Migrator().run()
    for title, text, genre, year in FILMS:
        Film(title=title, plot=text, genre=genre, year=year, shown=datetime.datetime(year, 1, 1), is_new=year > 2015,
             words=text.split(), studio=Studio(city="New York" if year < 2000 else "Paris"), vector=embed(text)).save()
    same(titles(Film.find(Film.studio.city == "New York")), "Alien Heat")
    same(titles(Film.find(Film.words << ["guitar", "banks"])), "Heat Coco")
    same(titles(Film.find(Film.is_new == True)), "Coco Dune")  # noqa: E712
    same(titles(Film.find(Film.shown > datetime.datetime(2009, 6, 1))), "Inception Coco Dune")
    nearest = KNNExpression(2, Film.vector, Film.distance, struct.pack(f"<{DIMENSIONS}f", *embed("thieves robbing banks")))
    same([it.title for it in Film.find(knn=nearest).all()], ["Heat", "Inception"])
    queries(Film)


def migration():
    class Note(HashModel, index=True):
        text: str = Field(index=True)
        stars: int = Field(index=False)

    Migrator().run()
    Note(text="old", stars=4).save()

    class Note(HashModel, index=True):  # noqa: F811
        text: str = Field(index=True)
        stars: int = Field(index=True)

    Migrator().run()
    same(Note.find(Note.stars > 3).first().text, "old")


async def asynchronous():
    class Visit(aredis_om.JsonModel, index=True):
        page: str = aredis_om.Field(index=True)

    await aredis_om.Migrator().run()
    visit = await Visit(page="https://example.com/a-b").save()
    same(await Visit.find(Visit.page == visit.page).all(), [visit])


run(hashes, json, migration, asynchronous)
