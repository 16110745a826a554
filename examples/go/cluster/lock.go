package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/consul/api"
)

const (
	ttl = 15 * time.Second
	// pollWait is the longest interval between two renewals, and between two attempts during a lock-delay.
	pollWait = 2 * time.Second
)

var (
	errSessionEnded = errors.New("the session has ended")
	errKeyLost      = errors.New("the session no longer holds the key")
	errUnconfirmed  = errors.New("timed out confirming the lock")
)

type lock struct {
	*Cluster
	pair  api.KVPair // The key, value and session with which to acquire the lock.
	index uint64
}

// WithLock waits for the lock, calls work with its fencing token, and then releases it.
// The context of work ends when the lock is lost, or may be.
func (c *Cluster) WithLock(ctx context.Context, key, value string, work func(context.Context, uint64) error) error {
	l := &lock{Cluster: c, pair: api.KVPair{Key: key, Value: []byte(value), Flags: api.LockFlagValue}}
	defer l.release()
	token, deadline, err := l.acquire(ctx)
	if err != nil {
		return err
	}
	held, stop := context.WithCancelCause(ctx)
	kept := make(chan struct{})
	go func() {
		defer close(kept)
		l.keep(held, stop, deadline)
	}()
	defer func() {
		stop(nil)
		<-kept
	}()
	return work(held, token)
}

// acquire returns the fencing token, and the time until which the lock may be used.
func (l *lock) acquire(ctx context.Context) (uint64, time.Time, error) {
	for ctx.Err() == nil {
		entry, deadline, err := l.poll(ctx)
		switch {
		case errors.Is(err, errSessionEnded):
			l.pair.Session = ""
		case err != nil:
			Sleep(ctx, time.Second)
		case entry != nil && entry.Session == l.pair.Session:
			return entry.ModifyIndex, deadline, nil
		case entry == nil || entry.Session == "":
			// The next read shows the outcome, even if this response is lost.
			_ = l.Write(ctx, func(client *api.Client, options *api.WriteOptions) error {
				_, _, err := client.KV().Acquire(&l.pair, options)
				return err
			})
		}
	}
	return 0, time.Time{}, context.Cause(ctx)
}

// keep calls stop when the lock is lost. The timer does so even while a request hangs.
func (l *lock) keep(ctx context.Context, stop context.CancelCauseFunc, deadline time.Time) {
	timer := time.AfterFunc(time.Until(deadline), func() { stop(errUnconfirmed) })
	defer timer.Stop()
	for ctx.Err() == nil {
		entry, deadline, err := l.poll(ctx)
		switch {
		case errors.Is(err, errSessionEnded):
			stop(err)
		case err != nil:
			Sleep(ctx, time.Second)
		case entry == nil || entry.Session != l.pair.Session:
			stop(errKeyLost)
		default:
			timer.Reset(time.Until(deadline))
		}
	}
}

// poll creates or renews the session, and watches the key for up to pollWait. The session outlives the returned deadline.
func (l *lock) poll(ctx context.Context) (entry *api.KVPair, deadline time.Time, err error) {
	index := l.index
	l.index = 0 // After an error, the next read does not block.
	deadline = time.Now().Add(ttl)
	if err = l.renew(ctx); err != nil {
		return nil, deadline, err
	}
	err = l.Read(ctx, index, pollWait, func(client *api.Client, options *api.QueryOptions) error {
		pair, meta, err := client.KV().Get(l.pair.Key, options)
		if err == nil {
			entry, l.index = pair, meta.LastIndex
		}
		return err
	})
	return entry, deadline, err
}

// renew creates the session if there is none.
func (l *lock) renew(ctx context.Context) error {
	var session *api.SessionEntry
	err := l.Write(ctx, func(client *api.Client, options *api.WriteOptions) (err error) {
		if l.pair.Session != "" {
			session, _, err = client.Session().Renew(l.pair.Session, options)
			return err
		}
		// Session().Create cannot send Nodeless.
		request := map[string]any{"TTL": ttl.String(), "Nodeless": true, "NodeChecks": []string{}}
		_, err = client.Raw().Write("/v1/session/create", request, &session, options)
		return err
	})
	if err != nil {
		return err
	}
	if session == nil {
		return errSessionEnded
	}
	l.pair.Session = session.ID
	return nil
}

// release frees the key first, because destroying the session of a holder starts a lock-delay.
// If it fails, the session expires instead.
func (l *lock) release() {
	if l.pair.Session == "" {
		return
	}
	l.pair.Value = nil
	_ = l.Write(context.Background(), func(client *api.Client, options *api.WriteOptions) error {
		if _, _, err := client.KV().Release(&l.pair, options); err != nil {
			return err
		}
		_, err := client.Session().Destroy(l.pair.Session, options)
		return err
	})
}
