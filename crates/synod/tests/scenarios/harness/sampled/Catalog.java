import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.TreeMap;

/** A site whose first requests are slow, and whose heap is touched bit by bit. */
public class Catalog {
    public static void main(String[] args) throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress(8000), 0);
        server.createContext("/", exchange -> {
            TreeMap<String, Integer> prices = new TreeMap<>();
            for (int i = 0; i < 2000; i++) prices.put("item " + i, i);

            byte[] body = prices.toString().getBytes();
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }
}
