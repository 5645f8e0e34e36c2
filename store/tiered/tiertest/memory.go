package tiertest

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"time"

	"peregrine/store/tiered/objstore"
)

type memory struct {
	mu      sync.Mutex
	objects map[string]memoryObject
}

type memoryObject struct {
	data     []byte
	modified time.Time
}

// NewMemory returns an empty object store that does no I/O and starts no goroutine, so it works in
// a bubble of testing/synctest. Its clock is its own, like that of a remote service.
func NewMemory() objstore.Store { return &memory{objects: map[string]memoryObject{}} }

func (m *memory) Put(ctx context.Context, name string, data []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.objects[name] = memoryObject{bytes.Clone(data), time.Now()}
	return nil
}

func (m *memory) Get(ctx context.Context, name string, offset, n int64) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	o, ok := m.objects[name]
	if !ok {
		return nil, fmt.Errorf("%s: %w", name, fs.ErrNotExist)
	}
	rest := o.data[min(offset, int64(len(o.data))):]
	return bytes.Clone(rest[:min(n, int64(len(rest)))]), nil
}

func (m *memory) List(ctx context.Context, kind, after string) (objects []objstore.Object, more bool, _ error) {
	if err := ctx.Err(); err != nil {
		return nil, false, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	prefix := kind + "/"
	for name, o := range m.objects {
		if name > after && strings.HasPrefix(name, prefix) {
			objects = append(objects, objstore.Listed(name, o.modified))
		}
	}
	slices.SortFunc(objects, func(a, b objstore.Object) int { return strings.Compare(a.Name, b.Name) })
	return objects, false, nil
}

func (m *memory) Delete(ctx context.Context, name string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.objects, name)
	return nil
}
