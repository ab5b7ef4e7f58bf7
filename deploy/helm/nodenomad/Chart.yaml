apiVersion: v2
name: nodenomad
description: A distributed, sharded, strongly consistent key-value database
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, raft]
