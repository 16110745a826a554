apiVersion: v2
name: lictor
description: A cluster of Lictor servers, a Consul-compatible store for keys, sessions and locks
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [consul, key-value, locks, raft]
