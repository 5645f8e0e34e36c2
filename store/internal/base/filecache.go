package base

import (
	"container/list"
	"sync"

	"peregrine/internal/sysio"
)

// fileCache keeps up to max files open that are used now and then: ConsumeQueue files and CommitLog files that are no longer
// mapped. The one unused for longest is closed when another is opened. Files in use are never closed, so that the bound can
// be passed by as many as there are goroutines inside.
type FileCache struct {
	max int

	mu    sync.Mutex // guards all below; leaf
	files map[FileKey]*CachedFile
	order list.List // of *openFile, most recently used first
}

// fileKey names a file: the queue it belongs to (nil: CommitLog) and its start offset, in consumequeue_ext or not.
type FileKey struct {
	Queue uint64
	Start int64
	Ext   bool
}

// openFile is a file in use, from acquire or insert to release.
type CachedFile struct {
	key     FileKey
	File    sysio.File
	users   int
	evicted bool // evicted or dropped: the last user closes it
	at      *list.Element

	FullLength bool // it has its full length: under Queue.writeMu, for openToWrite alone
}

func newFileCache(limit int) *FileCache {
	return &FileCache{max: limit, files: make(map[FileKey]*CachedFile)}
}

// acquire returns the open file, or nil when it is not open: the caller opens it and calls insert.
func (c *FileCache) Acquire(key FileKey) *CachedFile {
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.files[key]
	if o != nil {
		o.users++
		c.order.MoveToFront(o.at)
	}
	return o
}

// insert hands an open file over and acquires it. When another goroutine was faster, its file is returned and this one
// closed.
func (c *FileCache) Insert(key FileKey, file sysio.File) *CachedFile {
	c.mu.Lock()
	if o := c.files[key]; o != nil {
		o.users++
		c.mu.Unlock()
		_ = file.Close()
		return o
	}
	o := &CachedFile{key: key, File: file, users: 1}
	o.at = c.order.PushFront(o)
	c.files[key] = o
	var closing []*CachedFile
	for e := c.order.Back(); e != nil && len(c.files) > c.max; {
		prev := e.Prev()
		if old := e.Value.(*CachedFile); old.users == 0 {
			c.remove(old)
			closing = append(closing, old)
		}
		e = prev
	}
	c.mu.Unlock()
	for _, old := range closing {
		_ = old.File.Close()
	}
	return o
}

// remove takes o out of the tables. The caller holds mu.
func (c *FileCache) remove(o *CachedFile) {
	delete(c.files, o.key)
	c.order.Remove(o.at)
	o.evicted = true
}

func (c *FileCache) Release(o *CachedFile) {
	if c.unref(o) {
		_ = o.File.Close()
	}
}

// releaseAside is release for a loop: the last close of a deleted file gives its blocks back, which can take milliseconds.
func (c *FileCache) ReleaseAsync(o *CachedFile) {
	if c.unref(o) {
		go o.File.Close()
	}
}

// unref ends a use and tells whether the caller has to close the file.
func (c *FileCache) unref(o *CachedFile) (last bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	o.users--
	return o.evicted && o.users == 0
}

// drop forgets a file that is deleted or replaced: the next user opens it anew.
func (c *FileCache) Drop(key FileKey) {
	c.mu.Lock()
	o := c.files[key]
	unused := false
	if o != nil {
		c.remove(o)
		unused = o.users == 0
	}
	c.mu.Unlock()
	if unused {
		_ = o.File.Close()
	}
}

// closeAll closes every file that nobody uses; the others are closed by their users.
func (c *FileCache) CloseAll() {
	c.mu.Lock()
	var closing []*CachedFile
	for _, o := range c.files {
		c.remove(o)
		if o.users == 0 {
			closing = append(closing, o)
		}
	}
	c.mu.Unlock()
	for _, o := range closing {
		_ = o.File.Close()
	}
}
