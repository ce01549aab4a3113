"""Serves moto's DynamoDB and its streams at HOST PORT. moto's own server would need Flask and all other services."""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

import requests
from moto import mock_aws


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        url = f"https://{'streams.' * ('Streams' in self.headers['X-Amz-Target'])}dynamodb.us-east-1.amazonaws.com/"
        headers = {name: self.headers[name] for name in ("Authorization", "Content-Type", "X-Amz-Target")}
        # moto answers this in the place of Amazon.
        answer = requests.post(url, self.rfile.read(int(self.headers["Content-Length"])), headers=headers)
        self.send_response(answer.status_code)
        self.send_header("Content-Length", str(len(answer.content)))
        self.end_headers()
        self.wfile.write(answer.content)

    def log_message(self, *_):
        pass


with mock_aws():
    HTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
