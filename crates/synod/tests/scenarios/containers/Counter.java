import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;

/** A job of Flink that counts slowly. Each checkpoint has its position. */
public class Counter {
    public static void main(String[] args) throws Exception {
        StreamExecutionEnvironment job = StreamExecutionEnvironment.getExecutionEnvironment();
        job.fromSequence(0, Long.MAX_VALUE - 1).map(Counter::slowly).sinkTo(new DiscardingSink<>());
        job.execute("counter");
    }

    private static Long slowly(Long number) throws InterruptedException {
        Thread.sleep(20);
        return number;
    }
}
