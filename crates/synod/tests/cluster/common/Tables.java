// HBase's master, a region server and a client, which all find each other by the ZooKeeper at the first
// argument; the second is a folder for the data. The client makes tables and writes rows until standard
// input ends. Then all rows have to be there, and no server may have lost its session.

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.HBaseConfiguration;
import org.apache.hadoop.hbase.LocalHBaseCluster;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.*;
import org.apache.hadoop.hbase.util.Bytes;
import org.apache.hadoop.hbase.zookeeper.ZKWatcher;

public class Tables {
  static final byte[] COLUMN = Bytes.toBytes("c");
  static final int ROWS = 100;
  static volatile boolean over;

  static Configuration settings(String zookeeper, String dir) {
    Configuration all = HBaseConfiguration.create();
    all.set("hbase.zookeeper.quorum", zookeeper);
    all.set("hbase.rootdir", "file://" + dir + "/root");
    all.set("hbase.tmp.dir", dir + "/tmp");
    all.set("hbase.wal.provider", "filesystem");
    all.setBoolean("hbase.unsafe.stream.capability.enforce", false);
    for (String server : List.of("master", "regionserver")) {
      all.set("hbase." + server + ".ipc.address", "127.0.0.1");
      all.setInt("hbase." + server + ".port", 0);
      all.setInt("hbase." + server + ".info.port", -1);
    }
    all.set("hbase.master.hostname", "localhost");
    all.set("hbase.unsafe.regionserver.hostname", "localhost");
    return all;
  }

  static long session(ZKWatcher of) {
    return of.getRecoverableZooKeeper().getSessionId();
  }

  /** Each connection is new, so it asks ZooKeeper where the servers are. */
  static void fill(Configuration settings, TableName name) throws IOException {
    try (Connection connection = ConnectionFactory.createConnection(settings)) {
      ColumnFamilyDescriptor family = ColumnFamilyDescriptorBuilder.of(COLUMN);
      TableDescriptor table = TableDescriptorBuilder.newBuilder(name).setColumnFamily(family).build();
      connection.getAdmin().createTable(table);
      List<Put> rows = new ArrayList<>();
      for (int row = 0; row < ROWS; row++) {
        rows.add(new Put(Bytes.toBytes(row)).addColumn(COLUMN, COLUMN, name.toBytes()));
      }
      connection.getTable(name).put(rows);
    }
  }

  static int count(Connection connection, TableName name) throws IOException {
    int found = 0;
    for (Result row : connection.getTable(name).getScanner(COLUMN)) {
      found += Bytes.equals(row.value(), name.toBytes()) ? 1 : 0;
    }
    return found;
  }

  static void check(boolean holds, String otherwise) {
    if (!holds) {
      throw new AssertionError(otherwise);
    }
  }

  static String run(Configuration settings) throws Exception {
    LocalHBaseCluster cluster = new LocalHBaseCluster(settings, 1, 1);
    cluster.startup();
    while (!cluster.getMaster(0).isInitialized()) {
      check(!cluster.getLiveMasters().isEmpty(), "the master has ended");
      Thread.sleep(100);
    }
    ZKWatcher master = cluster.getMaster(0).getZooKeeper();
    ZKWatcher regions = cluster.getRegionServer(0).getZooKeeper();
    List<Long> sessions = List.of(session(master), session(regions));
    System.out.println("begun");
    int tables = 0;
    for (; !over; tables++) {
      fill(settings, TableName.valueOf("table-" + tables));
      Thread.sleep(3_000);
    }
    try (Connection connection = ConnectionFactory.createConnection(settings)) {
      for (int table = 0; table < tables; table++) {
        check(count(connection, TableName.valueOf("table-" + table)) == ROWS, "rows are missing");
      }
    }
    check(sessions.equals(List.of(session(master), session(regions))), "a session was lost");
    return tables + " tables have all their rows, and both servers their first sessions";
  }

  public static void main(String[] args) {
    new Thread(() -> {
      try {
        System.in.readAllBytes();
      } catch (IOException ended) {
        // That is an end, too.
      }
      over = true;
    }).start();
    int code = 1;
    try {
      System.out.println(run(settings(args[0], args[1])));
      code = 0;
    } catch (Throwable failure) {
      failure.printStackTrace();
    }
    Runtime.getRuntime().halt(code);
  }
}
