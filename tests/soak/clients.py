"""Clients of Redis and DynamoDB that move from store to store, and repeat a request that a fault has failed."""
import collections
import http.client
import json
import time

import resp
from lab import Failure

# Seconds for anything that must happen eventually. Generous, because this is no measure of speed.
TIME_BUDGET = 120
# A client moves to another store after this many requests, so that a leak for each connection shows.
REQUESTS_PER_CONNECTION = 100


class Refused(Exception):
    """A request has had no effect."""


class Ambiguous(Exception):
    """A request may have taken effect, or may still do so."""


def until(what, is_so, seconds=TIME_BUDGET):
    deadline = time.monotonic() + seconds
    while not is_so():
        if time.monotonic() > deadline:
            raise Failure(f"not within {seconds} s: {what}")
        time.sleep(0.25)


class Client:
    """One connection at a time, for one thread. An error that no fault explains is raised as a `Failure`."""

    def __init__(self, cluster, random, database=0):
        self.cluster, self.random, self.database = cluster, random, database
        self.connection, self.requests, self.errors = None, 0, collections.Counter()
        # Whether the last call of `ask` has made an attempt that may have taken effect, before the one that was answered.
        self.was_ambiguous = False

    def ask(self, *request):
        """Repeats a request until it is answered. The request must be idempotent."""
        deadline, self.was_ambiguous = time.monotonic() + TIME_BUDGET, False
        while True:
            try:
                return self.once(*request)
            except (Refused, Ambiguous) as error:
                self.was_ambiguous |= isinstance(error, Ambiguous)
                if time.monotonic() > deadline:
                    raise Failure(f"{request[0]} has failed for {TIME_BUDGET} s: {error}") from error
                time.sleep(0.05)

    def once(self, *request):
        self.requests += 1
        if self.requests % REQUESTS_PER_CONNECTION == 0:
            self.close()
        try:
            self.connection = self.connection or self.connect(self.random.choice(self.cluster.nodes))
        except OSError as error:
            raise self.counted(Refused, "no connection", error) from error
        try:
            return self.exchange(*request)
        except TimeoutError as error:
            self.close()
            raise Failure(f"{request[0]} has got no answer within {resp.TIMEOUT} s") from error
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise self.counted(Ambiguous, "connection lost", error) from error

    def close(self):
        if self.connection:
            self.disconnect()
            self.connection = None

    def counted(self, outcome, kind, error):
        self.errors[kind] += 1
        return outcome(f"{kind}: {error}")


class Redis(Client):
    # By the start of the error. OOM means that eviction is behind. SAVE is unavailable while the backup gets no restore point.
    OUTCOMES = {"TRYAGAIN": Refused, "CLUSTERDOWN": Refused, "UNKNOWN": Ambiguous, "OOM": Refused, "ERR unavailable: no restore point": Refused}

    def address(self, store):
        return store.redis

    def connect(self, store):
        try:
            return resp.Connection(f"{store.redis}/{self.database}")
        except resp.Error as error:
            raise ConnectionRefusedError(f"SELECT: {error}") from error

    def outcome(self, _, text):
        """Refused or Ambiguous. None for an error that no fault may cause."""
        return next((outcome for start, outcome in self.OUTCOMES.items() if text.startswith(start)), None)

    def disconnect(self):
        self.connection.socket.close()

    def exchange(self, *words):
        try:
            return self.connection.ask(*words)
        except resp.Error as error:
            if not (kind := next(filter(str(error).startswith, self.OUTCOMES), None)):
                raise Failure(f"{words[0]}: {error}") from error
            raise self.counted(self.OUTCOMES[kind], kind, error) from error

    def keys(self, pattern):
        found, cursor = set(), 0
        while cursor != b"0":
            cursor, page = self.ask("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            found.update(key.decode() for key in page)
        return found


class Dynamo(Client):
    """It speaks DynamoDB's JSON itself, since an SDK would take more processor time than the stores."""

    OUTCOMES = {"ThrottlingException": Refused, "ProvisionedThroughputExceededException": Refused, "TransactionConflictException": Refused,
                "InternalServerError": Ambiguous, "ServiceUnavailableException": Ambiguous}
    STREAM_OPERATIONS = {"DescribeStream", "GetShardIterator", "GetRecords"}

    def address(self, store):
        return store.dynamo

    def outcome(self, kind, _):
        return self.OUTCOMES.get(kind)

    def connect(self, store):
        connection = http.client.HTTPConnection(self.address(store), timeout=resp.TIMEOUT)
        connection.connect()
        return connection

    def disconnect(self):
        self.connection.close()

    def exchange(self, operation, parameters):
        """The answer. None if the request's condition has failed."""
        service = "DynamoDBStreams" if operation in self.STREAM_OPERATIONS else "DynamoDB"
        headers = {"X-Amz-Target": f"{service}_20120810.{operation}", "Content-Type": "application/x-amz-json-1.0"}
        self.connection.request("POST", "/", json.dumps(parameters).encode(), headers)
        response = self.connection.getresponse()
        answer = json.loads(response.read())
        if response.status == 200:
            return answer
        kind = answer["__type"].rpartition("#")[2]
        if kind == "ConditionalCheckFailedException":
            return None
        if kind not in self.OUTCOMES:
            raise Failure(f"{operation}: {answer}")
        raise self.counted(self.OUTCOMES[kind], kind, answer)

    def create_table(self, parameters):
        """Returns the table's description, once it is active."""
        def describe():
            return self.ask("DescribeTable", {"TableName": parameters["TableName"]})["Table"]

        self.ask("CreateTable", parameters | {"BillingMode": "PAY_PER_REQUEST"})
        until("the table is active", lambda: describe()["TableStatus"] == "ACTIVE")
        return describe()

    def items(self, operation, parameters):
        """All pages of a Scan or a Query."""
        page = self.ask(operation, parameters)
        items = page["Items"]
        while "LastEvaluatedKey" in page:
            page = self.ask(operation, parameters | {"ExclusiveStartKey": page["LastEvaluatedKey"]})
            items += page["Items"]
        return items
