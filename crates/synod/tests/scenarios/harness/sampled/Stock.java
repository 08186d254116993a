import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;

/** Stock MODE: threads that contend for a lock, work now and then, or count their work. */
public class Stock {
    static volatile long sink;

    static synchronized void refresh() throws InterruptedException {
        Thread.sleep(900_000);
    }

    static synchronized void reserve() {}

    /** Prints the rounds of work in each second. */
    static void count() {
        while (true) {
            long rounds = 0;
            for (long end = System.nanoTime() + 1_000_000_000L; System.nanoTime() < end; rounds++) {
                for (int i = 0; i < 1000; i++) sink += i;
            }
            System.out.println(rounds);
        }
    }

    public static void main(String[] args) throws Exception {
        ExecutorService pool = Executors.newFixedThreadPool(30);
        if (args[0].equals("contended")) {
            pool.submit(() -> { refresh(); return null; });
            Thread.sleep(1000);
            for (int i = 0; i < 3; i++) pool.submit(Stock::reserve);
            System.out.println("ready");
            return;
        }

        while (true) {
            for (int i = 0; i < 30; i++) pool.submit(Stock::reserve);
            if (args[0].equals("count")) count();
            Thread.sleep(1000);
        }
    }
}
