"""What web sites keep in Redis: rate limits of Flask-Limiter, pages of Flask-Caching, Django's cache and sessions."""

import threading
import time

import django
from django.conf import settings
from flask import Flask
from flask_caching import Cache
from flask_limiter import Limiter


def limited(node, strategy):
    """Five requests a minute, asked for by eight threads at once: exactly five succeed."""
    site = Flask(__name__)
    limiter = Limiter(lambda: strategy, app=site, storage_uri=f"redis://{node}", strategy=strategy)

    @site.route("/")
    @limiter.limit("5 per minute")
    def page():
        return "hello"

    while time.time() % 60 > 50:  # A fixed window must not end on the way.
        time.sleep(0.1)
    statuses = []

    def visit():
        statuses.append(site.test_client().get("/").status_code)

    visitors = [threading.Thread(target=visit) for _ in range(8)]
    for visitor in visitors:
        visitor.start()
    for visitor in visitors:
        visitor.join()
    assert sorted(statuses) == [200] * 5 + [429] * 3, (strategy, statuses)
    limiter.reset()
    assert site.test_client().get("/").status_code == 200


def cached(node):
    site = Flask(__name__)
    cache = Cache(site, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": f"redis://{node}"})
    calls = []

    @site.route("/")
    @cache.cached(timeout=50)
    def page():
        calls.append(1)
        return "slow"

    @cache.memoize(50)
    def double(number):
        calls.append(number)
        return 2 * number

    assert [site.test_client().get("/").text for _ in range(3)] == ["slow"] * 3
    with site.app_context():
        assert [double(n % 2) for n in range(6)] == [0, 2] * 3
        assert calls == [1, 0, 1]
        cache.delete_memoized(double)
        assert double(1) == 2 and len(calls) == 4
        cache.clear()


def of_django(nodes, db=3):
    servers = [f"redis://{node}/{db}" for node in nodes]
    settings.configure(
        CACHES={
            "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": servers[0]},
            "other": {
                "BACKEND": "django_redis.cache.RedisCache",
                "LOCATION": servers[1],
                "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"},
            },
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        SECRET_KEY="of tests",
    )
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import caches

    for name in ("default", "other"):
        cache = caches[name]
        many = {f"page{n}": {"number": n, "text": "x" * 100} for n in range(50)}
        assert not cache.set_many(many, timeout=100)  # Keys that failed.
        assert cache.get_many([*many, "none"]) == many
        assert cache.add("page1", 0) is False and cache.add("counter", 5, timeout=None)
        assert cache.incr("counter", 3) == 8 and cache.decr("counter") == 7
        assert cache.touch("page1", 200) and not cache.touch("none", 200)
        assert cache.get_or_set("computed", lambda: [1, 2]) == [1, 2]
        cache.delete_many(many)
        assert cache.get_many(many) == {} and cache.has_key("counter")
        cache.clear()
    assert caches["other"].set("pattern:1", 1) and caches["other"].delete_pattern("pattern:*") == 1
    with caches["other"].lock("lock", timeout=600):
        assert caches["other"].ttl("lock") > 0
    session = SessionStore()
    session["user"] = 7
    session.save()
    assert SessionStore(session.session_key)["user"] == 7
    session.cycle_key()
    session.flush()


def run(nodes):
    for node, strategy in zip(nodes, ("fixed-window", "moving-window", "sliding-window-counter")):
        limited(node, strategy)
    cached(nodes[0])
    of_django(nodes)
