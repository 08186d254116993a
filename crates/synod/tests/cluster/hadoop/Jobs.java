import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.streaming.StreamJob;
import org.apache.hadoop.util.ToolRunner;

/** Runs jobs of Hadoop's streaming on its local runner. `::` ends the words of each: they share one start of Java. */
public class Jobs {
    public static void main(String[] all) throws Exception {
        List<String> words = new ArrayList<>();
        for (String word : all) {
            if (!word.equals("::")) {
                words.add(word);
                continue;
            }
            Configuration settings = new Configuration();
            settings.set("hadoop.tmp.dir", System.getProperty("user.dir") + "/hadoop-tmp");
            settings.set("mapreduce.task.io.sort.mb", "8");
            settings.set("mapreduce.client.progressmonitor.pollinterval", "20");
            settings.set("mapreduce.client.completion.pollinterval", "20");
            if (ToolRunner.run(settings, new StreamJob(), words.toArray(new String[0])) != 0) {
                throw new IllegalStateException("Hadoop fails at " + words);
            }
            words.clear();
        }
    }
}
