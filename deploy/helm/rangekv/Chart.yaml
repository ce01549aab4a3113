apiVersion: v2
name: rangekv
description: A Multi-Raft sharded key-value store that speaks Redis and DynamoDB
type: application
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">=1.28.0-0"
keywords: [redis, dynamodb, raft, database]
