import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.logging.Level;
import java.util.logging.Logger;

/** The HTTP server and the database client of the Java programs. */
final class Kit {
    static final String VERSION = System.getenv("APP_VERSION");
    private static final Logger LOG = Logger.getLogger("app");
    private static final ThreadLocal<Connection> CONNECTION = new ThreadLocal<>();

    interface View {
        Object handle(String method, int id) throws SQLException;
    }

    static void serve(String prefix, View view) throws IOException {
        System.setProperty("sun.net.httpserver.nodelay", "true");
        var server = HttpServer.create(new InetSocketAddress("0.0.0.0", 8000), 128);
        server.createContext(prefix, exchange -> {
            var path = exchange.getRequestURI().getPath();
            var status = 200;
            var body = "error";
            try {
                body = view.handle(exchange.getRequestMethod(), Integer.parseInt(path.substring(prefix.length()))).toString();
            } catch (SQLException | RuntimeException error) {
                LOG.log(Level.SEVERE, "Request " + path + " failed", error);
                status = 500;
            }

            var bytes = body.getBytes();
            exchange.sendResponseHeaders(status, bytes.length);
            try (var output = exchange.getResponseBody()) {
                output.write(bytes);
            }
        });

        server.setExecutor(Executors.newFixedThreadPool(4));
        server.start();
        LOG.info("listening on port 8000");
    }

    static List<String> query(String sql, int value) throws SQLException {
        if (CONNECTION.get() == null || CONNECTION.get().isClosed()) {
            CONNECTION.set(DriverManager.getConnection(System.getenv("JDBC_URL")));
        }

        try (var statement = CONNECTION.get().prepareStatement(sql)) {
            statement.setInt(1, value);
            var rows = statement.executeQuery();
            var found = new ArrayList<String>();
            while (rows.next()) {
                found.add(rows.getString(1));
            }
            return found;
        }
    }
}
