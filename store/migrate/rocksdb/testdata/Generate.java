import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Random;
import java.util.TreeMap;
import org.rocksdb.*;

/**
 * Writes the content of model.tar.gz into a directory: a database in db/ with one column family per
 * compression type, and in FAMILY.txt the "key value" lines that RocksDB reads from it. It needs
 * rocketmq-rocksdb on the class path, and halts without closing the database.
 */
public class Generate {
    public static void main(String[] arguments) throws Exception {
        RocksDB.loadLibrary();
        RocksDB db = RocksDB.open(new DBOptions().setCreateIfMissing(true).setAtomicFlush(true), arguments[0] + "/db",
            List.of(new ColumnFamilyDescriptor(RocksDB.DEFAULT_COLUMN_FAMILY, options("none", 1))), new java.util.ArrayList<>());
        TreeMap<String, ColumnFamilyHandle> families = new TreeMap<>();
        families.put("default", db.getDefaultColumnFamily());
        for (String name : List.of("snappy", "lz4", "lz4hc", "zstd", "dropped")) {
            families.put(name, db.createColumnFamily(new ColumnFamilyDescriptor(bytes(name), options(name, name.length() - 2))));
        }
        List<ColumnFamilyHandle> all = List.copyOf(families.values());
        Random random = new Random(1);
        for (int round = 0; round < 5; round++) {
            WriteBatch batch = new WriteBatch();
            for (int n = 0; n < 2400; n++) {
                ColumnFamilyHandle family = all.get(random.nextInt(all.size()));
                int key = random.nextInt(900), choice = random.nextInt(100);
                if (choice < 2) {
                    batch.deleteRange(family, key(key), key(key + 1 + random.nextInt(30)));
                } else if (choice < 15) {
                    batch.delete(family, key(key));
                } else {
                    batch.put(family, key(key), bytes(round + "-" + n + ".".repeat(n == 700 ? 70_000 : random.nextInt(20))));
                }
                if (random.nextInt(20) == 0) {
                    db.write(new WriteOptions(), batch);
                    batch.clear();
                }
            }
            if (round < 4) { // the log of round 3 stays, although some families have it in a table
                db.flush(new FlushOptions(), round == 3 ? all.subList(2, 4) : all);
            }
            for (int i = 0; round < 2 && i < all.size(); i++) {
                List<String> level0 = db.getColumnFamilyMetaData(all.get(i)).levels().get(0).files().stream()
                    .map(SstFileMetaData::fileName).toList();
                db.compactFiles(new CompactionOptions().setCompression(CompressionType.DISABLE_COMPRESSION_OPTION), all.get(i), level0,
                    4 - 2 * round, 0, null);
            }
        }
        db.dropColumnFamily(families.remove("dropped"));
        for (var family : families.entrySet()) {
            StringBuilder text = new StringBuilder();
            RocksIterator it = db.newIterator(family.getValue());
            for (it.seekToFirst(); it.isValid(); it.next()) {
                text.append(new String(it.key()) + " " + new String(it.value()) + "\n");
            }
            Files.writeString(Path.of(arguments[0], family.getKey() + ".txt"), text);
        }
        Runtime.getRuntime().halt(0);
    }

    static ColumnFamilyOptions options(String compression, int indexRestarts) {
        return new ColumnFamilyOptions().setDisableAutoCompactions(true).setLevelCompactionDynamicLevelBytes(false)
            .setCompressionType(CompressionType.getCompressionType(compression))
            .setTableFormatConfig(new BlockBasedTableConfig().setFormatVersion(5).setChecksumType(ChecksumType.kCRC32c).setBlockSize(1024)
                .setIndexBlockRestartInterval(indexRestarts).setDataBlockIndexType(DataBlockIndexType.values()[indexRestarts % 2]));
    }

    static byte[] key(int n) {
        return bytes(String.format("key%03d", n));
    }

    static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }
}
