// Package nomadv1 holds the stubs that protoc generates from proto/nomad/v1.
package nomadv1

//go:generate ./generate
