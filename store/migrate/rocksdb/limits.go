package rocksdb

const (
	// blockBytesMax bounds a block of a table, compressed or not, and a record of a log. The index
	// block of a table of 10 GB has about 20 MB.
	blockBytesMax = 128 << 20
	// keyBytesMax bounds a key. They share prefixes, so a small block can hold many long ones.
	keyBytesMax = 64 << 10
	// resultBytesMax bounds the result of Read, at entryBytes per entry plus key and value. It
	// allows for several million queues.
	resultBytesMax = 1 << 30
	entryBytes     = 96
)
