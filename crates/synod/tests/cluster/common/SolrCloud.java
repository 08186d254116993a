import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.solr.cloud.ZkController;
import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

/** Runs two SolrCloud nodes, searches a collection, and prints the status page. Arguments: HOSTS DIR. */
public class SolrCloud {
    static final String SOLR = "<solr><solrcloud><str name='host'>127.0.0.1</str>"
        + "<int name='hostPort'>${hostPort}</int><str name='hostContext'>solr</str></solrcloud></solr>";
    static final String CONFIG = "<config><luceneMatchVersion>LATEST</luceneMatchVersion>"
        + "<schemaFactory class='ClassicIndexSchemaFactory'/><updateHandler><updateLog/></updateHandler>"
        + "<requestHandler name='/select' class='solr.SearchHandler'/></config>";
    static final String SCHEMA = "<schema name='s' version='1.7'><uniqueKey>id</uniqueKey>"
        + "<fieldType name='string' class='solr.StrField'/><fieldType name='long' class='solr.LongPointField'/>"
        + "<field name='id' type='string'/><field name='_version_' type='long'/></schema>";

    static String call(JettySolrRunner node, String path, String body) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(node.getBaseUrl() + path));
        if (body != null) {
            request.header("Content-Type", "application/json").POST(HttpRequest.BodyPublishers.ofString(body));
        }
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        var response = client.send(request.build(), HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw new IllegalStateException(path + ": " + response.body());
        }
        return response.body();
    }

    static JettySolrRunner start(Path home) throws Exception {
        Files.writeString(Files.createDirectories(home).resolve("solr.xml"), SOLR);
        var node = new JettySolrRunner(home.toString(), JettyConfig.builder().setContext("/solr").build());
        node.start();
        return node;
    }

    public static void main(String[] args) {
        try {
            System.setProperty("zkHost", args[0]);
            var first = start(Path.of(args[1], "first"));
            var second = start(Path.of(args[1], "second"));
            ZkController zookeeper = first.getCoreContainer().getZkController();
            zookeeper.getZkClient().makePath("/configs/small/solrconfig.xml", CONFIG.getBytes(), true);
            zookeeper.getZkClient().makePath("/configs/small/schema.xml", SCHEMA.getBytes(), true);
            call(first, "/admin/collections?action=CREATE&name=books&numShards=2&replicationFactor=2"
                + "&collection.configName=small&waitForFinalState=true", null);
            call(first, "/books/update?commit=true", "[{\"id\":\"a\"},{\"id\":\"b\"},{\"id\":\"c\"}]");
            // The overseer and the leaders of the shards move to the node that is left.
            first.stop();
            call(second, "/books/update?commit=true", "[{\"id\":\"d\"}]");
            System.out.println(call(second, "/books/select?q=*:*&indent=off", null));
            System.out.println(call(second, "/admin/zookeeper/status?indent=off", null));
            Runtime.getRuntime().halt(0);
        } catch (Exception error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }
}
