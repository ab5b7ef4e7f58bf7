package main

import (
	"context"
	"errors"
	"slices"
	"sync"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// The operations of one transaction must fit etcd's limit for the size of a request.
const etcdTxnOpsMax = 1000

type etcdCalls struct {
	*etcd.Client
	request *request
	// All locks share one session, which is the fastest way to use the package.
	session func() (*concurrency.Session, error)
}

func connectEtcd(endpoints []string) setup {
	client := must(etcd.New(etcd.Config{Endpoints: endpoints}))
	session := sync.OnceValues(func() (*concurrency.Session, error) { return concurrency.NewSession(client) })
	return func(_ context.Context, r *request, _ int) (call, error) {
		return etcdCalls{client, r, session}.call, nil
	}
}

// inTxns runs one operation for each key, in few transactions.
func (c etcdCalls) inTxns(ctx context.Context, keys []string, op func(key string) etcd.Op, tests ...etcd.Cmp) (int, error) {
	for chunk := range slices.Chunk(keys, etcdTxnOpsMax) {
		var ops []etcd.Op
		for _, key := range chunk {
			ops = append(ops, op(key))
		}
		if response, err := c.Txn(ctx).If(tests...).Then(ops...).Commit(); err != nil {
			return 0, err
		} else if !response.Succeeded {
			return 0, errors.New("the condition does not hold")
		}
	}
	return len(keys), nil
}

func (c etcdCalls) call(ctx context.Context, keys []string) (int, error) {
	key, r := keys[0], c.request
	put := func(key string) etcd.Op { return etcd.OpPut(key, r.Value) }
	read := func(options ...etcd.OpOption) (int, error) {
		response, err := c.Get(ctx, key, options...)
		if err != nil {
			return 0, err
		}
		return int(response.Count), nil
	}
	switch r.Call {
	case "put":
		return done(c.Put(ctx, key, r.Value))
	case "get":
		return read()
	case "put-delete":
		_, putErr := c.Put(ctx, key, r.Value)
		_, err := c.Delete(ctx, key)
		return 0, errors.Join(putErr, err)
	case "cas":
		return c.inTxns(ctx, keys, put, etcd.Compare(etcd.Value(key), "=", r.Value))
	case "get-many":
		return c.inTxns(ctx, keys, func(key string) etcd.Op { return etcd.OpGet(key) })
	case "batch":
		return c.inTxns(ctx, keys, put)
	case "range":
		return read(etcd.WithPrefix())
	case "count":
		return read(etcd.WithPrefix(), etcd.WithCountOnly())
	case "delete-prefix":
		return done(c.Delete(ctx, key, etcd.WithPrefix()))
	case "txn":
		return c.inTxns(ctx, keys, put, etcd.Compare(etcd.Version(key), ">", 0))
	case "update":
		apply := func(stm concurrency.STM) error {
			for _, key := range keys {
				stm.Get(key)
				stm.Put(key, r.Value)
			}
			return nil
		}
		return done(concurrency.NewSTM(c.Client, apply, concurrency.WithAbortContext(ctx)))
	case "lock":
		session, err := c.session()
		if err != nil {
			return 0, err
		}
		mutex := concurrency.NewMutex(session, key)
		return 0, errors.Join(mutex.Lock(ctx), mutex.Unlock(ctx))
	case "watch":
		return c.watchBacklog(ctx, key)
	}
	return 0, errUnknownCall
}

// watchBacklog reads a known number of changes, because a watch of etcd does not end when it has caught up.
func (c etcdCalls) watchBacklog(ctx context.Context, prefix string) (changes int, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for response := range c.Watch(ctx, prefix, etcd.WithPrefix(), etcd.WithRev(int64(c.request.After)+1)) {
		changes += len(response.Events)
		if err = response.Err(); err != nil || changes >= c.request.Choices {
			break
		}
	}
	return changes, err
}
